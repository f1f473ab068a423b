#! line 4: indented with a tab, want spaces
servers:
  mp-1:
	pods: []
