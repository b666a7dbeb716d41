apiVersion: v2
name: holdfast-kubernetes
description: Serves Services of type LoadBalancer with Holdfast directors on the nodes, or on machines of their own
type: application
version: 0.7.0
appVersion: "0.7.0"
# The suffix admits the versions of distributions, such as 1.31.2-vendor.1.
kubeVersion: ">=1.31.0-0"
