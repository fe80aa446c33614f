"""Keeps two watches and a lease open with python-etcd3. See ../holders.py."""

import os
import sys
import threading
import time
from urllib.parse import urlsplit

import etcd3

url = urlsplit(sys.argv[1].split(",")[0])
client = etcd3.client(
    url.hostname,
    url.port,
    ca_cert=os.getenv("ETCDCTL_CACERT"),
    cert_cert=os.getenv("ETCDCTL_CERT"),
    cert_key=os.getenv("ETCDCTL_KEY"),
    timeout=20,
)


def repeat(name, work):
    while True:
        try:
            work(name)
        except Exception as error:
            sys.stdout.write(f"error {name} {error!r}\n")
        time.sleep(5)


def watch(key):
    events, _ = client.watch(key, start_revision=1)
    for event in events:
        sys.stdout.write(f"event {key} {event.value.decode()}\n")


for key in "ab":
    threading.Thread(target=repeat, args=(key, watch)).start()
lease = client.lease(60)
client.put("lease/etcd3", "", lease)
repeat("lease", lambda _: lease.refresh())
