# Three nodes with TLS and encrypted backups. docs/guides/kubernetes.md has the procedures.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: neumann # the addresses in config.toml and the certificates contain it
resources: [services.yaml, statefulset.yaml, restore.yaml, offsite.yaml]
images:
- {name: neumann, newName: registry.example.com/neumann, newTag: 0.21.0}
replicas:
- {name: neumann, count: 3} # run member-add or member-remove before you change it
configMapGenerator: # a changed file takes effect with ./rollout
- {name: neumann, files: [config.toml]}
