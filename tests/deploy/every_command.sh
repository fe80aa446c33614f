# Runs each of kvnode's commands in an empty folder. test_tarball.py provides `start` and /srv.
start node 'ready to serve\|"ready"' kvnode serve --data-dir data
node=$!
kvnode put a 1
kvnode get a --endpoints tcp://127.0.0.1:2382
kvnode ls
printf '\nput b 2\n\n\n' | kvnode txn
kvnode del b
start watch PUT kvnode watch a --rev 1
kill $!
kvnode lease grant 600
kvnode lock name -- true
start elect proposal kvnode elect name proposal
kill $!

kvnode validate /srv/examples/shop --schema <(echo '{"required": ["web"]}')
kvnode diff /srv/examples/shop --prefix /shop/ --save plan || [ $? = 1 ]
kvnode import --plan plan
revision=$(kvnode put /shop/extra 1 -w json | grep -oP '"revision":\K\d+')
kvnode history --prefix /shop/
kvnode blame --prefix /shop/
kvnode revert "$revision" --prefix /shop/
kvnode rollback --prefix /shop/ --at "$revision"
kvnode export --prefix /shop/ --format yaml
kvnode du
kvnode render /srv/examples/shop/web.yml rendered --prefix /shop/
kvnode exec --prefix /none/ --allow-empty -- true
kvnode register /services/web 127.0.0.1:80 &
service=$!
start registered PUT kvnode watch /services/ --prefix --rev 1
kill $! $service
start console 'The console is at' kvnode ui --no-browser
kill $!

kvnode member list
kvnode endpoint health
kvnode status
kvnode top
kvnode limit set address 10.0.3.7 --rate 10
kvnode alarm list
kvnode defrag
kvnode upgrade status
kvnode downgrade validate 3.6
kvnode move-leader "$(kvnode member list | cut -d, -f1)"
kvnode snapshot save saved.db
start archiver 'is verified' kvnode backup --follow --archive archive
kill $!
kvnode export --archive archive --prefix /shop/
kvnode backup restore --archive archive --data-dir restored
kvnode compaction 2
kvnode bench put --rate 100 --duration 1s --report report.html
kvnode check datascale

start cluster 'ready: ' kvnode dev --nodes 3 --base-port 3379 --data-dir cluster
cluster=$!
kvnode make-mirror --prefix /shop/ http://127.0.0.1:3379 &
mirror=$!
start mirrored PUT kvnode watch /shop/ --prefix --rev 1 --endpoints 127.0.0.1:3379
kill $! $mirror $cluster

kvnode role add root
kvnode user add root:secret
kvnode auth enable
kvnode session end --all --user root:secret
kill -QUIT $node
wait $node || grep _10event_loop_ node.log # The stacks name the functions of an extension.

kvnode verify restored
kvnode wal verify restored
kvnode recover restored --yes --force
kvnode migrate --source-data-dir /srv/etcd/log/n0,/srv/etcd/log/n1 --data-dir migrated
kvnode cert create --members n1=127.0.0.1 --users root
kvnode zmq-key key
kvnode config show
kvnode conformance --case resending/lost-response -- \
  chosen/bin/python3 -I /srv/examples/conformance_adapter.py
kvnode context list
kvnode completion bash
kvnode options
kvnode version
