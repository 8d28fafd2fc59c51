"""The Kubernetes API server. lightkube is imported only when a client makes its first call."""
