#! line 6: unknown key "blocksize"; did you mean "block_size"?
#! line 9: unknown key "pod"; did you mean "pods"?
#! line 8: mp-1 has no pods; for an empty list, write pods: []
#! line 12: unknown key "port", want address, events, model, replay, topic, world_size
#! line 13: mp-3 has no pods; for an empty list, write pods: []
blocksize: 16
servers:
  mp-1:
    pod: 10.0.0.5:8000
  mp-2:
    pods:
      - {address: "10.0.0.6:8000", port: 8000}
  mp-3:
