"""Tests of the Helm chart, the manifests and the Kubernetes guide. run_kubernetes.py runs them."""
