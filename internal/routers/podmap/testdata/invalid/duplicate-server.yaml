#! line 4: duplicate key "mp-1", first defined on line 3
servers:
  mp-1: {pods: []}
  mp-1: {pods: []}
