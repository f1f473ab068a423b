#! line 7: h:1 has events "tcp://*:5602" here and "tcp://*:5601" under another server; a pod that spans several servers has one events setting
#! line 8: port 5601 is already used on line 6, for a
#! line 9: h:1 spans a and d, so both servers need the same models and tiers
#! line 10: h:1 spans a and e, so both servers need the same models and tiers
servers:
  a: {pods: [{address: "h:1", events: ":5601"}]}
  b: {pods: [{address: "h:1", events: ":5602"}]}
  c: {pods: [{address: "h:1", replay: ":5601"}]}
  d: {pods: ["h:1"], tiers: [l2]}
  e: {pods: ["h:1"], models: {llama: meta/llama}}
