#! line 10: block_size is "sixteen", want an integer from 1 to 65536
#! line 11: form is "map", want maps or arrays
#! line 14: llama has no name in requests
#! line 15: tiers is "l3", want l1 or l2
#! line 17: "10.0.0.5" is not a pod address, want HOST:PORT
#! line 18: a pod of mp-1 has no address
#! line 19: "10.0.0.6:80000" is not a pod address, want HOST:PORT
#! line 20: events is "tcp://*", want an address to listen on such as tcp://*:5601
#! line 21: "“10.0.0.8:8000”" is not a pod address, want HOST:PORT
block_size: sixteen
form: map
servers:
  mp-1:
    models: {llama: ""}
    tiers: [l1, l3]
    pods:
      - 10.0.0.5
      - {events: "tcp://*:5601"}
      - {address: "10.0.0.6:80000"}
      - {address: "10.0.0.7:8000", events: "tcp://*"}
      - “10.0.0.8:8000”
