"""deploy/kubernetes and its guide, on an emulated StatefulSet."""
