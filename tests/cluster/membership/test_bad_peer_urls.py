"""A peer URL in the Raft log never stops a member, not even after a restart."""

import subprocess
from pathlib import Path

import pytest

from kvnode.base.codes import Code
from kvnode.base.errors import RequestError
from kvnode.base.limits import MEMBERS_MAX
from kvnode.client.client import Client
from tests.support.faults.hostile import MALFORMED_URLS, PEER_URLS
from tests.support.servers.cluster import Cluster, serving

STUCK_RESOLVER = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>
int getaddrinfo(const char *name, const char *service, void *hints, void *found) {
  if (name && !strcmp(name, "typo.invalid"))
    for (fputs("the lookup hangs\n", stderr);;) pause();
  typeof(getaddrinfo) *real = dlsym(RTLD_NEXT, "getaddrinfo");
  return real(name, service, hints, found);
}
"""


@pytest.mark.slow(seconds=20)
def test_a_learner_with_an_unusable_url_is_only_unreachable(tmp_path: Path) -> None:
    with serving(Cluster(tmp_path, 3, "--election-timeout=3000")) as cluster:
        before = [node.process_ids() for node in cluster.nodes]
        with Client(cluster.leader().endpoint, timeout=30) as client:
            learner = client.member_add(["http://$NEW_HOST:2380"], learner=True).member.id
            cluster.nodes[0].wait_line("can't be used")
            for url in MALFORMED_URLS:
                with pytest.raises(RequestError) as refused:
                    client.member_update(learner, [url])
                assert refused.value.code == Code.MEMBER_BAD_URLS
            client.member_update(learner, [f"unixs:///none/{number}" for number in range(5000)])
            for url in reversed(PEER_URLS):
                client.member_update(learner, [url])
        cluster.settle()
        for node, processes in zip(cluster.nodes, before, strict=True):
            assert processes.items() <= node.process_ids().items()  # an https URL adds a relay
        cluster.stop()
        cluster.start()
        with Client(cluster.leader().endpoint, timeout=30) as client:
            client.put(b"k", b"v")
            client.member_remove(learner)


@pytest.mark.slow(seconds=20)
def test_a_name_lookup_that_hangs_delays_no_other_member(tmp_path: Path) -> None:
    library = tmp_path / "resolver.so"
    subprocess.run(
        ["cc", "-shared", "-fPIC", "-xc", "-", "-o", library, "-ldl"],
        input=STUCK_RESOLVER,
        text=True,
        check=True,
    )
    cluster = Cluster(tmp_path, 2, env={"LD_PRELOAD": str(library)})
    with serving(cluster), Client(cluster.leader().endpoint, timeout=30) as client:
        client.member_add(["http://typo.invalid:2380"], learner=True)
        for node in cluster.nodes:
            node.wait_line("the lookup hangs")
        client.put(b"k", b"v")


def test_members_cannot_use_up_the_sockets(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1, "--max-learners=1000")
    with serving(cluster), Client(cluster.endpoints, timeout=30) as client:
        with pytest.raises(RequestError, match="too many learner"):
            for number in range(1000):
                client.member_add([f"unix:///none/{number}"], learner=True)
        assert len(client.member_list().members) == MEMBERS_MAX
        cluster.nodes[0].wait_line(f"can't have over {MEMBERS_MAX} members")
