#! line 4: found character that cannot start any token; want YAML in UTF-8, without tabs or no-break spaces
servers:
  mp-1:
	pods: []
