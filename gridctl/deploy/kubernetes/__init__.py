"""The container image and the Helm chart (docs/deploy/kubernetes.md)."""
