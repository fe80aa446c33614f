import io.etcd.jetcd.lease.LeaseKeepAliveResponse;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.support.Observers;
import java.util.List;

/** Keeps two watches and a lease open with jetcd. See ../../holders.py. */
public final class Hold {
    public static void main(String[] args) throws Exception {
        var builder = Suite.builder(args[0].split(","));
        var client = builder.build();
        long lease = client.getLeaseClient().grant(60).get().getID();
        for (var key : List.of("a", "b")) {
            client.getWatchClient().watch(
                Suite.bytes(key),
                WatchOption.builder().withRevision(1).build(),
                response -> response.getEvents().forEach(event ->
                    System.out.println("event " + key + " " + event.getKeyValue().getValue())),
                error -> System.out.println("error " + key + " " + error));
        }
        client.getLeaseClient().keepAlive(lease, Observers.<LeaseKeepAliveResponse>builder()
            .onError(error -> System.out.println("error lease " + error)).build());
        // This client stays connected without an open call.
        try (var idle = builder.build()) {
            var option = PutOption.builder().withLeaseId(lease).build();
            idle.getKVClient().put(Suite.bytes("lease/java"), Suite.bytes(""), option).get();
            Thread.currentThread().join();
        }
    }
}
