"""Tests deploy/kubernetes and its guide, on a real Kubernetes or an emulated StatefulSet."""
