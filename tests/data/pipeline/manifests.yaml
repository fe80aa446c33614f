# Shapes that a reader can get wrong.
apiVersion: v1
kind: Service
metadata: {name: web, labels: {on: yes, "=": =}}
spec: {ports: [{port: 0o17}, {port: 1e3}]}
---
---
apiVersion: v1
kind: List
items:
  - {apiVersion: v1, kind: Node, metadata: {name: one}}
  - {apiVersion: apps/v1, kind: Deployment, metadata: {name: web, namespace: prod}}
  - apiVersion: v1
    kind: List
    items:
      - {apiVersion: v1, kind: Namespace, metadata: {name: prod}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleList
items:
  - {metadata: {name: reader, namespace: prod}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: geese.birds.example.org}
spec: {group: birds.example.org, scope: Cluster, names: {kind: Goose, plural: geese}}
---
{apiVersion: birds.example.org/v1, kind: Goose, metadata: {name: grey}}
---
{apiVersion: birds.example.org/v1, kind: Canary, metadata: {name: first}}
