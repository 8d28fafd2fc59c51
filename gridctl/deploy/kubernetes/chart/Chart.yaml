apiVersion: v2
name: gridctl
description: Keeps GPU training runs alive, with an agent on each node and a controller
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.32.0-0"  # a pod's token names its node
