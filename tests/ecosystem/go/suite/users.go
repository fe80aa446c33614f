package main

import (
	"strings"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// as returns a client that is logged in as the given user.
func (t *T) as(name, password string) *clientv3.Client {
	with := config(t.Endpoints()...)
	with.Username, with.Password = name, password
	return must(clientv3.New(with))
}

// secured runs a case with authentication enabled. "ann" may read and write under t.prefix.
func secured(run func(t *T, root, ann *clientv3.Client)) func(*T) {
	return func(t *T) {
		for _, name := range []string{"root", "ann"} {
			must(t.UserAdd(t, name, "pw"))
			must(t.RoleAdd(t, name))
			must(t.UserGrantRole(t, name, name))
		}
		must(t.RoleGrantPermission(t, "ann", t.prefix, clientv3.GetPrefixRangeEnd(t.prefix),
			clientv3.PermissionType(clientv3.PermReadWrite)))
		must(t.AuthEnable(t))
		root := t.as("root", "pw")
		defer func() {
			must(root.AuthDisable(t))
			root.Close()
			for _, name := range []string{"root", "ann"} {
				must(t.UserDelete(t, name))
				must(t.RoleDelete(t, name))
			}
		}()
		ann := t.as("ann", "pw")
		defer ann.Close()
		run(t, root, ann)
	}
}

func init() {
	add("users-keys", secured(func(t *T, root, ann *clientv3.Client) {
		must(ann.Put(t, t.key("a"), "1"))
		t.equal("value", string(must(ann.Get(t, t.key("a"))).Kvs[0].Value), "1")
		_, err := ann.Put(t, "/other", "1")
		t.refused(err, rpctypes.ErrPermissionDenied)
		_, err = t.Put(t, t.key("a"), "2")
		t.refused(err, rpctypes.ErrUserEmpty)
		inner := clientv3.OpTxn(nil, nil, []clientv3.Op{clientv3.OpGet("/other")})
		_, err = ann.Txn(t).Then(inner).Commit()
		t.refused(err, rpctypes.ErrPermissionDenied)
		wrong := config(t.Endpoints()...)
		wrong.Username, wrong.Password = "ann", "other"
		_, err = clientv3.New(wrong)
		t.refused(err, rpctypes.ErrAuthFailed)
	}))
	add("users-watch-and-lease", secured(func(t *T, root, ann *clientv3.Client) {
		// A stream logs in again. Another member of etcd may not know that token yet, and then
		// cancels the watch.
		ann.SetEndpoints(t.Endpoints()[0])
		watch := ann.Watch(t, t.prefix, clientv3.WithPrefix())
		lease := must(ann.Grant(t, 60))
		alive := must(ann.KeepAlive(t, lease.ID))
		take(t, "a keep-alive response", alive)
		must(ann.Put(t, t.key("a"), "1", clientv3.WithLease(lease.ID)))
		t.equal("event", string(take(t, "an event", watch).Events[0].Kv.Value), "1")
		denied := take(t, "a refusal", ann.Watch(t, "/other"))
		t.true("the watch is canceled", denied.Canceled)
		must(ann.Revoke(t, lease.ID))
	}))
	add("users-change", secured(func(t *T, root, ann *clientv3.Client) {
		must(ann.Put(t, t.key("a"), "1"))
		must(root.UserChangePassword(t, "ann", "new"))
		_, err := ann.Put(t, t.key("a"), "2")
		t.true("the old password is rejected", err != nil)
		other := t.as("ann", "new")
		defer other.Close()
		must(other.Put(t, t.key("a"), "3"))
		must(root.UserRevokeRole(t, "ann", "ann"))
		t.until("the role is gone", func() bool {
			_, err := other.Put(t, t.key("a"), "4")
			return err == rpctypes.ErrPermissionDenied
		})
		must(root.UserGrantRole(t, "ann", "ann"))
		// A member of etcd that has not yet applied the grant proposes the put with the former revision
		// of the auth store. Clients up to 3.5.1 don't retry the resulting error.
		t.until("the member knows the grant", func() bool {
			_, err = other.Put(t, t.key("a"), "5")
			return err == nil || !strings.Contains(err.Error(), "revision of auth store is old")
		})
		t.equal("the error of the put", err, nil)
	}))
}
