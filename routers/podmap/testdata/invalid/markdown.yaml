#! line 2: found character that cannot start any token
```yaml
servers: {}
```
