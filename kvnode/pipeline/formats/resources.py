"""Maps a Kubernetes kind to the path below /registry where the API server stores its objects.

Built-in kinds have no group in their path, and a few have legacy names. The paths of
CustomResourceDefinitions, APIServices and custom resources start with their group. A custom kind
uses the CustomResourceDefinition that the same import read earlier. Without one, its plural is
guessed as kubectl does, and it is assumed to be namespaced. Caller: manifests.
"""

from __future__ import annotations

from typing import Any, NamedTuple


class Resource(NamedTuple):
    """`path` is the part of a key between /registry/ and the namespace or name."""

    path: str
    namespaced: bool


_CLUSTER = """
/Namespace /Node /PersistentVolume /ComponentStatus
rbac.authorization.k8s.io/ClusterRole rbac.authorization.k8s.io/ClusterRoleBinding
storage.k8s.io/StorageClass storage.k8s.io/CSINode storage.k8s.io/CSIDriver
storage.k8s.io/VolumeAttachment storage.k8s.io/VolumeAttributesClass
admissionregistration.k8s.io/MutatingWebhookConfiguration
admissionregistration.k8s.io/ValidatingWebhookConfiguration
admissionregistration.k8s.io/ValidatingAdmissionPolicy
admissionregistration.k8s.io/ValidatingAdmissionPolicyBinding
admissionregistration.k8s.io/MutatingAdmissionPolicy
admissionregistration.k8s.io/MutatingAdmissionPolicyBinding
certificates.k8s.io/CertificateSigningRequest certificates.k8s.io/ClusterTrustBundle
scheduling.k8s.io/PriorityClass node.k8s.io/RuntimeClass networking.k8s.io/IngressClass
networking.k8s.io/IPAddress networking.k8s.io/ServiceCIDR
flowcontrol.apiserver.k8s.io/FlowSchema
flowcontrol.apiserver.k8s.io/PriorityLevelConfiguration
policy/PodSecurityPolicy resource.k8s.io/DeviceClass resource.k8s.io/ResourceSlice
internal.apiserver.k8s.io/StorageVersion storagemigration.k8s.io/StorageVersionMigration
apiextensions.k8s.io/CustomResourceDefinition apiregistration.k8s.io/APIService
"""

_NAMESPACED = """
/Pod /Service /Endpoints /ConfigMap /Secret /ServiceAccount /Event /LimitRange /ResourceQuota
/PersistentVolumeClaim /PodTemplate /ReplicationController
apps/Deployment apps/DaemonSet apps/StatefulSet apps/ReplicaSet apps/ControllerRevision
batch/Job batch/CronJob autoscaling/HorizontalPodAutoscaler policy/PodDisruptionBudget
networking.k8s.io/NetworkPolicy networking.k8s.io/Ingress
extensions/Ingress extensions/Deployment extensions/DaemonSet extensions/ReplicaSet
extensions/NetworkPolicy
rbac.authorization.k8s.io/Role rbac.authorization.k8s.io/RoleBinding
coordination.k8s.io/Lease coordination.k8s.io/LeaseCandidate discovery.k8s.io/EndpointSlice
events.k8s.io/Event storage.k8s.io/CSIStorageCapacity
resource.k8s.io/ResourceClaim resource.k8s.io/ResourceClaimTemplate
"""

# Paths that are not the plural in lower case.
_PATHS = {
    "/Node": "minions",
    "/Service": "services/specs",
    "/Endpoints": "services/endpoints",
    "/ReplicationController": "controllers",
    "networking.k8s.io/Ingress": "ingress",
    "extensions/Ingress": "ingress",
    "policy/PodSecurityPolicy": "podsecuritypolicy",
    # These have their own API servers, which include the group in the path.
    "apiextensions.k8s.io/CustomResourceDefinition":
        "apiextensions.k8s.io/customresourcedefinitions",
    "apiregistration.k8s.io/APIService": "apiregistration.k8s.io/apiservices",
}  # fmt: skip


def guess_plural(kind: str) -> str:
    """Returns the resource name that kubectl would guess for a kind."""
    name = kind.lower()
    if name.endswith("s"):
        return name + "es"
    if name.endswith("y"):
        return name[:-1] + "ies"
    return name + "s"


_BUILT_IN = {
    name: Resource(_PATHS.get(name) or guess_plural(name.rpartition("/")[2]), namespaced)
    for names, namespaced in ((_CLUSTER, False), (_NAMESPACED, True))
    for name in names.split()
}


class Resources:
    """The kinds that one import knows: the built-in ones, and those that it has seen defined."""

    def __init__(self) -> None:
        self._custom: dict[str, Resource] = {}

    def find(self, api_version: str, kind: str) -> Resource:
        """Returns where a kind is stored. `api_version` is v1 or GROUP/VERSION."""
        group = api_version.rpartition("/")[0]
        known = _BUILT_IN.get(f"{group}/{kind}") or self._custom.get(f"{group}/{kind}")
        plural = guess_plural(kind)
        return known or Resource(f"{group}/{plural}" if group else plural, True)

    def learn(self, definition: dict[str, Any]) -> None:
        """Records the plural and scope of a CustomResourceDefinition, unless it is incomplete."""
        match definition.get("spec"):
            case {"group": str(group), "names": {"kind": str(kind), "plural": str(plural)}}:
                if group and kind and plural:
                    namespaced = definition["spec"].get("scope") != "Cluster"
                    self._custom[f"{group}/{kind}"] = Resource(f"{group}/{plural}", namespaced)
