"""The node's side of attestation. It only supplies evidence; the controller judges."""
