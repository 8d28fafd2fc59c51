"""The container image and the Helm chart (docs/kubernetes.md)."""
