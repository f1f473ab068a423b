#! line 3: found a second YAML document, want only one
servers: {}
---
servers: {}
