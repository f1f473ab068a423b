#! line 3: a no-break space, want an ordinary space
servers:
  mp-1: {pods: []}
  mp-2: {pods: []}
