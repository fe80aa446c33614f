/* An HTTP/2 load generator. Unlike h2load, it gives each connection its own token and certificate.

   load -p PORT -m /etcdserverpb.KV/Put -d BODY [-c 100] [-s 10] [-w 1] [-t 4] [-T TOKENS]
        [-C CERTS] [-A CA]

   -d      a file with one length-prefixed gRPC message, which every request sends
   -c, -s  the number of connections, and of streams per connection
   -w, -t  the seconds of warm-up and of measurement
   -T      a file with one token per line
   -C      a file with two lines per connection: the paths of its certificate and its key
   -A      enables TLS and verifies the server against this CA
   Tokens and certificates are assigned to the connections round-robin.

   The program uses one thread. It prints a JSON object with the number of successful requests, the
   number refused (grpc-status is missing or not 0), the duration in seconds, and latency
   percentiles in microseconds. If a connection breaks, it prints an error and exits with status 1.

   bench/load.py builds and runs it. */

#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <nghttp2/nghttp2.h>
#include <openssl/err.h>
#include <openssl/ssl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

#define WINDOW (1 << 24)
#define OUT_BYTES (1 << 16)
#define FRAME_BYTES (9 + 16384)   /* the largest frame */
#define SAMPLES_MAX (1 << 25)

typedef struct {
  int fd, waits;                /* waits: the socket's send buffer is full */
  SSL *ssl;
  nghttp2_session *session;
  const char *token;
  size_t filled, written;       /* offsets in `out`, which fits all requests of a turn */
  uint8_t out[OUT_BYTES];
} connection;

typedef struct {
  uint64_t began_us;
  size_t sent;
  int fine;                     /* grpc-status 0 was received */
} call;

static const char *method = "";
static uint8_t *body;
static size_t body_n;
static int measuring;
static uint64_t refused;
static uint32_t *samples, samples_n;

static void fail(const char *what) {
  fprintf(stderr, "load: %s: %s\n", what, errno ? strerror(errno) : "failed");
  ERR_print_errors_fp(stderr);
  exit(1);
}

static uint64_t now_us(void) {
  struct timespec t;
  clock_gettime(CLOCK_MONOTONIC, &t);
  return t.tv_sec * 1000000ull + t.tv_nsec / 1000;
}

static char *content(const char *path, size_t *n) {
  FILE *file = fopen(path, "rb");
  char *data = malloc(1 << 24);
  if (!file || !data) fail(path);
  *n = fread(data, 1, (1 << 24) - 1, file);
  data[*n] = 0;
  fclose(file);
  return data;
}

/* Returns the lines of a file, or {NULL} if `path` is NULL. */
static char **lines(const char *path, size_t *count) {
  size_t n, room = 2;
  char **found = calloc(room, sizeof *found), *text, *line;
  *count = 0;
  if (!path) return found;
  for (text = content(path, &n); (line = strtok(text, "\n")); text = NULL) {
    if (*count == room) found = realloc(found, (room *= 2) * sizeof *found);
    found[(*count)++] = line;
  }
  if (!*count) fail(path);
  return found;
}

static ssize_t give_body(nghttp2_session *session, int32_t id, uint8_t *to, size_t room,
                         uint32_t *flags, nghttp2_data_source *source, void *user) {
  call *one = source->ptr;
  size_t n = body_n - one->sent < room ? body_n - one->sent : room;
  memcpy(to, body + one->sent, n);
  one->sent += n;
  if (one->sent == body_n) *flags |= NGHTTP2_DATA_FLAG_EOF;
  return (ssize_t)n;
}

static nghttp2_nv field(const char *name, const char *value) {
  return (nghttp2_nv){(uint8_t *)name, (uint8_t *)value, strlen(name), strlen(value),
                      NGHTTP2_NV_FLAG_NO_COPY_NAME | NGHTTP2_NV_FLAG_NO_COPY_VALUE};
}

static void ask(connection *c, call *one) {
  nghttp2_nv head[] = {
      field(":method", "POST"), field(":scheme", c->ssl ? "https" : "http"), field(":path", method),
      field(":authority", "localhost"), field("content-type", "application/grpc"),
      field("te", "trailers"), field("token", c->token ? c->token : "")};
  nghttp2_data_provider data = {{.ptr = one}, give_body};
  *one = (call){.began_us = now_us()};
  if (nghttp2_submit_request(c->session, NULL, head, c->token ? 7 : 6, &data, one) < 0)
    fail("submitting a request");
}

static int on_header(nghttp2_session *session, const nghttp2_frame *frame, const uint8_t *name,
                     size_t n, const uint8_t *value, size_t m, uint8_t flags, void *user) {
  call *one = nghttp2_session_get_stream_user_data(session, frame->hd.stream_id);
  if (one && n == 11 && !memcmp(name, "grpc-status", 11)) one->fine = m == 1 && *value == '0';
  return 0;
}

static int on_close(nghttp2_session *session, int32_t id, uint32_t code, void *user) {
  call *one = nghttp2_session_get_stream_user_data(session, id);
  if (measuring && !one->fine) refused++;
  if (measuring && one->fine && samples_n < SAMPLES_MAX)
    samples[samples_n++] = (uint32_t)(now_us() - one->began_us);
  ask(user, one);
  return 0;
}

/* Writes until all is sent or the socket is full. Like h2load, it batches frames. */
static void write_out(connection *c) {
  for (c->waits = 0;;) {
    const uint8_t *frame;
    ssize_t n = 0;
    if (c->written == c->filled) c->written = c->filled = 0;
    while (c->filled < OUT_BYTES - FRAME_BYTES &&
           (n = nghttp2_session_mem_send(c->session, &frame)) > 0) {
      memcpy(c->out + c->filled, frame, n);
      c->filled += n;
    }
    if (n < 0) fail("nghttp2");
    if (c->written == c->filled) return;
    int left = (int)(c->filled - c->written);
    n = c->ssl ? SSL_write(c->ssl, c->out + c->written, left)
               : send(c->fd, c->out + c->written, left, MSG_NOSIGNAL);
    if (n <= 0) {
      if (c->ssl ? SSL_get_error(c->ssl, (int)n) != SSL_ERROR_WANT_WRITE : errno != EAGAIN)
        fail("a connection broke during a write");
      c->waits = 1;
      return;
    }
    c->written += n;
  }
}

static void read_in(connection *c) {
  static uint8_t data[1 << 16];
  for (;;) {
    ssize_t n = c->ssl ? SSL_read(c->ssl, data, sizeof data) : recv(c->fd, data, sizeof data, 0);
    if (n <= 0) {
      if (c->ssl ? SSL_get_error(c->ssl, (int)n) == SSL_ERROR_WANT_READ : n < 0 && errno == EAGAIN)
        return;
      fail("the server closed a connection");
    }
    if (nghttp2_session_mem_recv(c->session, data, n) != n) fail("parsing HTTP/2");
    if (!c->ssl && n < (ssize_t)sizeof data) return;
  }
}

static void open_connection(connection *c, int port, SSL_CTX *tls, char *cert, char *key) {
  struct sockaddr_in to = {.sin_family = AF_INET, .sin_port = htons(port),
                           .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
  int one = 1;
  c->fd = socket(AF_INET, SOCK_STREAM, 0);
  if (connect(c->fd, (void *)&to, sizeof to)) fail("connect");
  setsockopt(c->fd, IPPROTO_TCP, TCP_NODELAY, &one, sizeof one);
  if (tls) {
    c->ssl = SSL_new(tls);
    SSL_set1_host(c->ssl, "localhost");
    if (cert && (SSL_use_certificate_chain_file(c->ssl, cert) != 1 ||
                 SSL_use_PrivateKey_file(c->ssl, key, SSL_FILETYPE_PEM) != 1))
      fail(cert);
    SSL_set_fd(c->ssl, c->fd);
    if (SSL_connect(c->ssl) != 1) fail("TLS handshake");
  }
  fcntl(c->fd, F_SETFL, O_NONBLOCK);
}

static int by_size(const void *a, const void *b) {
  uint32_t x = *(const uint32_t *)a, y = *(const uint32_t *)b;
  return (x > y) - (x < y);
}

static uint32_t part(double share) {
  return samples_n ? samples[(uint32_t)(share * (samples_n - 1))] : 0;
}

int main(int argc, char **argv) {
  int option, port = 0, connections = 100, streams = 10, poll = epoll_create1(0);
  double warm_up = 1, seconds = 4;
  char *tokens_file = NULL, *certs_file = NULL, *ca = NULL;
  size_t tokens_n, certs_n;
  while ((option = getopt(argc, argv, "p:m:d:c:s:w:t:T:C:A:")) != -1) switch (option) {
      case 'p': port = atoi(optarg); break;
      case 'm': method = optarg; break;
      case 'd': body = (uint8_t *)content(optarg, &body_n); break;
      case 'c': connections = atoi(optarg); break;
      case 's': streams = atoi(optarg); break;
      case 'w': warm_up = atof(optarg); break;
      case 't': seconds = atof(optarg); break;
      case 'T': tokens_file = optarg; break;
      case 'C': certs_file = optarg; break;
      case 'A': ca = optarg; break;
      default: return 2;
    }
  char **tokens = lines(tokens_file, &tokens_n), **certs = lines(certs_file, &certs_n);
  SSL_CTX *tls = ca ? SSL_CTX_new(TLS_client_method()) : NULL;
  if (tls) {
    if (SSL_CTX_load_verify_locations(tls, ca, NULL) != 1) fail(ca);
    SSL_CTX_set_verify(tls, SSL_VERIFY_PEER, NULL);
    SSL_CTX_set_alpn_protos(tls, (const uint8_t *)"\2h2", 3);
    SSL_CTX_set_mode(tls, SSL_MODE_ENABLE_PARTIAL_WRITE | SSL_MODE_ACCEPT_MOVING_WRITE_BUFFER);
  }
  samples = malloc(SAMPLES_MAX * sizeof *samples);

  nghttp2_session_callbacks *callbacks;
  nghttp2_session_callbacks_new(&callbacks);
  nghttp2_session_callbacks_set_on_header_callback(callbacks, on_header);
  nghttp2_session_callbacks_set_on_stream_close_callback(callbacks, on_close);
  connection *all = calloc(connections, sizeof *all);
  call *calls = calloc((size_t)connections * streams, sizeof *calls);
  for (int i = 0; i < connections; i++) {
    connection *c = &all[i];
    nghttp2_settings_entry window = {NGHTTP2_SETTINGS_INITIAL_WINDOW_SIZE, WINDOW};
    size_t at = certs_n ? 2 * (size_t)i % certs_n : 0;
    open_connection(c, port, tls, certs[at], certs_n ? certs[at + 1] : NULL);
    c->token = tokens_n ? tokens[i % tokens_n] : NULL;
    nghttp2_session_client_new(&c->session, callbacks, c);
    nghttp2_submit_settings(c->session, NGHTTP2_FLAG_NONE, &window, 1);
    nghttp2_session_set_local_window_size(c->session, NGHTTP2_FLAG_NONE, 0, WINDOW);
  }
  for (int i = 0; i < connections; i++) {
    struct epoll_event event = {.events = EPOLLIN, .data.ptr = &all[i]};
    epoll_ctl(poll, EPOLL_CTL_ADD, all[i].fd, &event);
    for (int s = 0; s < streams; s++) ask(&all[i], &calls[i * streams + s]);
    write_out(&all[i]);
  }

  uint64_t now, begin = now_us() + (uint64_t)(warm_up * 1e6);
  uint64_t end = begin + (uint64_t)(seconds * 1e6);
  while ((now = now_us()) < end) {
    struct epoll_event events[256];
    int n = epoll_wait(poll, events, 256, 100);
    measuring = now >= begin;
    for (int i = 0; i < n; i++)
      if (events[i].events & ~EPOLLOUT) read_in(events[i].data.ptr);
    for (int i = 0; i < n; i++) {
      connection *c = events[i].data.ptr;
      int waited = c->waits;
      write_out(c);
      if (c->waits != waited) {
        struct epoll_event event = {.events = EPOLLIN | (c->waits ? EPOLLOUT : 0), .data.ptr = c};
        epoll_ctl(poll, EPOLL_CTL_MOD, c->fd, &event);
      }
    }
  }
  qsort(samples, samples_n, sizeof *samples, by_size);
  printf("{\"requests\": %u, \"refused\": %llu, \"seconds\": %.3f, \"p50_us\": %u, \"p90_us\": %u, "
         "\"p99_us\": %u, \"p999_us\": %u, \"max_us\": %u}\n",
         samples_n, (unsigned long long)refused, (now - begin) / 1e6, part(.5), part(.9), part(.99),
         part(.999), part(1));
  return 0;
}
