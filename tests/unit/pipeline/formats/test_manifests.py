"""Reading Kubernetes manifests: their keys and values, and errors for bad input."""

from __future__ import annotations

import json
from typing import Any

import pytest

from kvnode.pipeline.collector import Contents
from tests.unit.pipeline.reading import DATA, pairs, read_text


def manifests(text: str | bytes) -> Contents:
    return read_text(text, "s", format="manifests", override=True)


def test_manifest_sample() -> None:
    got = {key.decode(): json.loads(value) for key, value in
           pairs(manifests((DATA / "manifests.yaml").read_bytes())).items()}
    assert set(got) == {
        "/registry/services/specs/default/web", "/registry/minions/one",
        "/registry/deployments/prod/web", "/registry/namespaces/prod",
        "/registry/roles/prod/reader",
        "/registry/apiextensions.k8s.io/customresourcedefinitions/geese.birds.example.org",
        "/registry/birds.example.org/geese/grey",
        "/registry/birds.example.org/canaries/default/first",
    }
    web = got["/registry/services/specs/default/web"]
    assert web["metadata"]["labels"] == {"true": True, "=": "="}
    assert [port["port"] for port in web["spec"]["ports"]] == [15, 1000]
    assert got["/registry/roles/prod/reader"]["kind"] == "Role"


@pytest.mark.parametrize(("version", "kind", "path"), [
    ("v1", "Endpoints", "services/endpoints/default/"),
    ("v1", "ReplicationController", "controllers/default/"),
    ("v1", "PersistentVolume", "persistentvolumes/"),
    ("networking.k8s.io/v1", "Ingress", "ingress/default/"),
    ("networking.k8s.io/v1", "NetworkPolicy", "networkpolicies/default/"),
    ("networking.k8s.io/v1", "IngressClass", "ingressclasses/"),
    ("storage.k8s.io/v1", "StorageClass", "storageclasses/"),
    ("apiregistration.k8s.io/v1", "APIService", "apiregistration.k8s.io/apiservices/"),
    ("autoscaling/v2", "HorizontalPodAutoscaler", "horizontalpodautoscalers/default/"),
    ("monitoring.coreos.com/v1", "Prometheus", "monitoring.coreos.com/prometheuses/default/"),
])  # fmt: skip
def test_registry_paths(version: str, kind: str, path: str) -> None:
    text = json.dumps({"apiVersion": version, "kind": kind, "metadata": {"name": "n"}})
    for form in (text, f"---\n{text}"):
        [(key, value)] = pairs(read_text(form, "detected.json")).items()
        assert key.decode() == f"/registry/{path}n"
        assert value == b'{"apiVersion":"%s","kind":"%s","metadata":{"name":"n"}}' % (
            version.encode(), kind.encode())  # fmt: skip


@pytest.mark.parametrize(("text", "line", "reason"), [
    ("kind: Pod\napiVersion: v1\n", 4, "needs a `metadata.name`"),
    ("kind: Pod\napiVersion: v1\nmetadata: {}\n", 4, "`metadata.name` is missing"),
    ("kind: Pod\napiVersion: v1\nmetadata: {name: ''}\n", 4, "is empty"),
    ("kind: Pod\napiVersion: v1\nmetadata: {name: 5}\n", 4, "put it in quotes"),
    ("kind: Pod\napiVersion: v1\nmetadata: {name: a/b}\n", 4, "may not contain"),
    ("kind: Pod\napiVersion: v1\nmetadata: {name: a, namespace: ..}\n", 4, "may not contain"),
    ("kind: Pod\napiVersion: v1\nmetadata: {generateName: a}\n", 4, "generateName"),
    ("apiVersion: v1\nmetadata: {name: a}\n", 4, "needs a `kind`"),
    ("kind: Pod\nmetadata: {name: a}\n", 4, "needs an `apiVersion`"),
    ("kind: PodList\napiVersion: v1\nitems: {a: 1}\n", 4, "`items` must be a list"),
    ("- a\n", 4, "expected an object, but this is a list"),
    ("hello\n", 4, "expected an object, but this is a string"),
    ("a: b: c\n", 4, "not YAML"),
    ("key: a\nvalue: b\n", 4, "--format jsonl"),
    ("a: [1\n", 5, "not YAML"),
    ("a: \x00\x01\x7fELF\n", 1, "not YAML"),
    ("kind: ConfigMap\napiVersion: v1\nmetadata: {name: a}\ndata: {x: " + "v" * (3 << 19) + "}\n",
     4, "at most 1572864"),
])  # fmt: skip
def test_bad_manifest(text: str, line: int, reason: str) -> None:
    good = "{kind: Pod, apiVersion: v1, metadata: {name: %s}}\n"
    data = "#\n" + good % "x" + "---\n" + text + "---\n" + good % "z"
    contents = manifests(data)
    assert list(pairs(contents)) == [b"/registry/pods/default/x", b"/registry/pods/default/z"]
    [bad] = contents.problems
    assert reason in bad.reason, bad.reason
    if line > 1:
        assert bad.line == line


@pytest.mark.parametrize(("text", "line", "reason"), [
    ("{", 1, "not JSON: Expecting property name"), ('{\n"a":[\n}', 3, "not JSON: Expecting value"),
    ('{"kind":NaN}', 1, "NaN is not JSON"), ('{"a":' * 100_000, 1, "not JSON"),
    ('\n{"a":"\xff"}', 1, "can't decode byte 0xff"), ('{"a":1}', 1, "needs a `kind`"),
])  # fmt: skip
def test_bad_json(text: str, line: int, reason: str) -> None:
    [bad] = manifests(text.encode("latin-1")).problems
    assert bad.line == line and reason in bad.reason


KUBECTL = json.loads((DATA / "kubectl.json").read_text())["cases"]


@pytest.mark.parametrize("case", KUBECTL, ids=lambda case: repr(case["text"])[-40:])
def test_manifests_are_parsed_like_kubectl(case: dict[str, Any]) -> None:
    """The note in kubectl.json explains how the expected results were produced."""
    contents = manifests(case["text"])
    assert bool(contents.problems) == case["refused"]
    records = sorted(contents.records, key=lambda record: record.line)
    if case["refused"]:     # kubectl stops at the first error
        records = [record for record in records if record.line <= contents.problems[0].line]
    assert [json.loads(record.value) for record in records] == case["objects"]


POD = "kind: Pod\napiVersion: v1\nmetadata: {name: a}\n"


@pytest.mark.parametrize(("text", "warned"), [
    ("---\n" + POD + "---\n" + POD + "x: 1\ny: 2\nx: 3\n", [(11, "x")]),
    (POD + "x: {a: 1, b: 2, a: 3, a: 4}", [(4, "a"), (4, "a")]),
    (POD + "x: [&a {k: 1}, {<<: *a, k: 2}, {<<: *a, <<: *a}, {<<: [*a, *a]}]", []),
    (POD + "x: [&a {k: 1},\n {k: 2, <<: *a},\n {<<: *a, k: 2, k: 3}]", [(5, "k"), (6, "k")]),
    ("1: a\n'1': b\n" + POD, [(2, "1")]),
    ('{"kind":"Pod","apiVersion":"v1","metadata":{"name":"a"}}\n\n'
     '{"kind":"Pod","apiVersion":"v1","metadata":{"name":"{"},\n"x":{"a":1},\n"a":"x\\":","x":[]}',
     [(5, "x")]),
])  # fmt: skip
def test_keys_set_twice(text: str, warned: list[tuple[int, str]]) -> None:
    contents = manifests(text)
    assert not contents.problems
    assert contents.warnings == [
        f's:{line}: key "{key}" is set twice in this map; the last value counts'
        for line, key in warned
    ]


def test_a_manifest_with_a_typo_is_not_flattened() -> None:
    [problem] = read_text(POD.replace("kind", "kidn"), "a.yaml").problems
    assert "needs a `kind`" in problem.reason


def test_format_yaml_flattens_a_manifest() -> None:
    assert pairs(read_text(POD, "a.yaml", format="yaml"))[b"metadata/name"] == b"a"
