#! line 2: did not find expected key; want YAML in UTF-8, without tabs or no-break spaces
servers:
  mp-1: {pods: []}
  mp-2: {pods: []}
