#! line 6: port is "http", want an integer from 1 to 65535
#! line 7: unknown key "name_space"; did you mean "namespace"?
#! line 6: kubernetes has no selector for the engines' pods, such as app=vllm
#! line 8: kubernetes is "app=vllm", want a mapping
kubernetes:
  - port: http
    name_space: llm
  - app=vllm
