#! line 6: 10.0.0.5:8000 is already used on line 5, for mp-1
#! line 9: port 5601 is already used on line 7, for mp-1
servers:
  mp-1:
    pods: [10.0.0.5:8000,
      "http://10.0.0.5:8000",
      {address: "10.0.0.6:8000", events: "tcp://*:5601"}]
  mp-2:
    pods: [{address: "10.0.0.7:8000", events: "tcp://0.0.0.0:5601"}]
