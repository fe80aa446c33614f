// Carries TCP packets between TUN devices, with delays and faults. Not every kernel has netem.
//
//     wire SEED LINKS_FD DEVICE_FD...
//
// LINKS_FD is a file with a matrix of `struct link`, which network.py may change at any time.
// The first device belongs to the IPv4 address that ends in 1, the second to 2, and so on.
//
// The kernel hands over a train of segments as one packet, which saves most of the CPU time.
// So a train is also lost as a whole. A link keeps the order, and its bandwidth has no limit.

#define _GNU_SOURCE
#include <err.h>
#include <linux/virtio_net.h>
#include <netinet/ip.h>
#include <netinet/tcp.h>
#include <stdbool.h>
#include <sys/mman.h>
#include <unistd.h>

#include "delay_queue.h"

enum { HOSTS_MAX = 8, PORTS = 65536 };

// `Link` in network.py has the same layout, and explains the fields.
struct link {
    double delay_seconds, loss, forgotten_before;
    int mtu, dials;
    bool blocks_dials, sends_resets;
};

struct packet {
    char alignment[2];
    struct virtio_net_hdr offload;
    struct iphdr ip;
    struct tcphdr tcp;
    char rest[IP_MAXPACKET];
};

static volatile struct link (*links)[HOSTS_MAX];
static struct queue in_flight[HOSTS_MAX][HOSTS_MAX];
static double dialed_at[HOSTS_MAX][PORTS];
static struct pollfd devices[HOSTS_MAX];
static int host_count;

// Returns where the bytes start that a device reads and writes.
static char *device_bytes(struct packet *packet) {
    return (char *)packet + sizeof packet->alignment;
}

// Returns the checksum of RFC 1071, for an even size.
static uint16_t checksum(const void *data, size_t size, uint32_t sum) {
    const uint8_t *bytes = data;
    for (size_t i = 0; i < size; i += 2)
        sum += bytes[i] << 8 | bytes[i + 1];
    while (sum >> 16)
        sum = (sum & 0xffff) + (sum >> 16);
    return htons(~sum);
}

// Swaps the two ends of a packet, as in its response.
static void turn_around(struct packet *packet) {
    struct iphdr ip = packet->ip;
    struct tcphdr tcp = packet->tcp;
    packet->ip.saddr = ip.daddr;
    packet->ip.daddr = ip.saddr;
    packet->tcp.source = tcp.dest;
    packet->tcp.dest = tcp.source;
    packet->tcp.seq = tcp.ack_seq;
    packet->tcp.ack_seq = tcp.seq;
    // Checksums are sums, so they stay valid.
}

// Replaces a packet with a reset at the same place in its connection.
static void turn_into_reset(struct packet *packet) {
    struct iphdr ip = packet->ip;
    struct tcphdr tcp = packet->tcp;
    packet->offload = (struct virtio_net_hdr){0};
    packet->ip = (struct iphdr){
        .version = 4,
        .ihl = sizeof ip / 4,
        .tot_len = htons(sizeof ip + sizeof tcp),
        .ttl = IPDEFTTL,
        .protocol = IPPROTO_TCP,
        .saddr = ip.saddr,
        .daddr = ip.daddr,
    };
    packet->tcp = (struct tcphdr){
        .source = tcp.source,
        .dest = tcp.dest,
        .seq = tcp.seq,
        .ack_seq = tcp.ack_seq,
        .doff = sizeof tcp / 4,
        .rst = 1,
    };
    packet->ip.check = checksum(&packet->ip, sizeof ip, 0);
    // TCP's checksum also covers the protocol, the length, and the addresses before its header.
    char *addresses = (char *)packet + offsetof(struct packet, ip.saddr);
    size_t size = 2 * sizeof ip.saddr + sizeof tcp;
    packet->tcp.check = checksum(addresses, size, IPPROTO_TCP + sizeof tcp);
}

// Returns the size that the largest segment of a train would have on a real link.
static int segment_bytes(const struct packet *packet) {
    if (packet->offload.gso_size == 0)
        return ntohs(packet->ip.tot_len);
    return sizeof packet->ip + 4 * packet->tcp.doff + packet->offload.gso_size;
}

static void transmit(int from, int to, struct packet *packet) {
    size_t size = sizeof packet->offload + ntohs(packet->ip.tot_len);
    push(&in_flight[from][to], device_bytes(packet), size, links[from][to].delay_seconds);
}

static void route(int from, struct packet *packet) {
    int to = (int)(ntohl(packet->ip.daddr) & 0xff) - 1;
    if (packet->ip.version != 4 || packet->ip.protocol != IPPROTO_TCP || to < 0 || to >= host_count)
        return;
    volatile struct link *link = &links[from][to];
    int from_port = ntohs(packet->tcp.source), to_port = ntohs(packet->tcp.dest);
    bool is_dial = packet->tcp.syn && !packet->tcp.ack;
    if (is_dial) {
        link->dials++;
        if (link->blocks_dials)
            return;
        dialed_at[from][from_port] = now();
    }
    // Servers listen below the ephemeral range, so the end with the higher port has dialed.
    double opened_at = from_port > to_port ? dialed_at[from][from_port] : dialed_at[to][to_port];
    if (opened_at < link->forgotten_before) {
        if (link->sends_resets && !packet->tcp.rst) {
            turn_into_reset(packet);
            transmit(from, to, packet);
            turn_around(packet);
            transmit(to, from, packet);
        }
        return;
    }
    bool fits = link->mtu == 0 || segment_bytes(packet) <= link->mtu;
    if (fits && drand48() >= link->loss)
        transmit(from, to, packet);
}

static void receive(int host) {
    static struct packet packet;
    size_t capacity = sizeof packet - sizeof packet.alignment;
    while (read(devices[host].fd, device_bytes(&packet), capacity) > 0)
        route(host, &packet);
}

// Delivers the packets that are due. Returns when the next one is.
static double deliver(void) {
    double next = INFINITY;
    for (int from = 0; from < host_count; from++) {
        for (int to = 0; to < host_count; to++) {
            struct queue *queue = &in_flight[from][to];
            for (; next_due(queue) <= now(); pop(queue)) {
                if (write(devices[to].fd, queue->first->data, queue->first->size) < 0)
                    warn("a packet was not delivered");
            }
            next = fmin(next, next_due(queue));
        }
    }
    return next;
}

int main(int argc, char **argv) {
    host_count = argc - 3;
    if (host_count < 1 || host_count > HOSTS_MAX)
        errx(2, "usage: wire SEED LINKS_FD DEVICE_FD...");
    srand48(atol(argv[1]));
    size_t size = HOSTS_MAX * sizeof *links;
    links = mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_SHARED, atoi(argv[2]), 0);
    if (links == MAP_FAILED)
        err(1, "mmap");
    for (int host = 0; host < host_count; host++)
        devices[host] = (struct pollfd){.fd = atoi(argv[3 + host]), .events = POLLIN};
    use_exact_timers();
    for (;;) {
        poll_until(deliver(), devices, host_count);
        for (int host = 0; host < host_count; host++) {
            if (devices[host].revents)
                receive(host);
        }
    }
}
