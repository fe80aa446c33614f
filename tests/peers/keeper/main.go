// Command keeper keeps many leases alive on an etcd v3 server and reports whether any were lost.
//
// It grants -leases leases of -ttl seconds over -conns connections, with one stream per connection.
// Each lease gets -per-ttl keep-alives per TTL until -seconds after the last grant. A lease is lost
// if a keep-alive returns TTL 0, and late if two responses are more than a TTL apart. At the end,
// keeper counts the leases on the server.
//
// With several endpoints, the connections are spread across them, and a member may die during the
// run. A broken stream moves to the next endpoint and resends its unanswered keep-alives. In this
// mode keeper first prints "granted" once all leases exist.
//
// It prints one JSON object: leases, granted_seconds, seconds, sent, answered, lost, late,
// answers_per_second, p50_ms, p99_ms, max_ms, left (what LeaseLeases counts), broken (streams),
// cpu_s.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"sort"
	"strings"
	"sync"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

type result struct {
	Leases  int     `json:"leases"`
	Granted float64 `json:"granted_seconds"`
	Seconds float64 `json:"seconds"`
	Sent    int     `json:"sent"`
	Answers int     `json:"answered"`
	Lost    int     `json:"lost"`
	Late    int     `json:"late"`
	Rate    float64 `json:"answers_per_second"`
	P50     float64 `json:"p50_ms"`
	P99     float64 `json:"p99_ms"`
	Max     float64 `json:"max_ms"`
	Left    int     `json:"left"`
	Broken  int     `json:"broken"`
	CPUs    float64 `json:"cpu_s"`
}

// lease records the times of a lease's last keep-alive request and response.
type lease struct {
	id           int64
	asked, heard time.Time
}

// share holds the leases and statistics of one connection.
type share struct {
	mu             sync.Mutex
	leases         []*lease
	index          map[int64]*lease
	sent, answered int
	lost, late     int
	broken         int
	delays         []float64
}

func fail(what string, err error) {
	fmt.Fprintf(os.Stderr, "keeper: %s: %v\n", what, err)
	os.Exit(1)
}

func dial(endpoint string) *grpc.ClientConn {
	conn, err := grpc.NewClient("passthrough:///"+endpoint,
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30)))
	if err != nil {
		fail("dial", err)
	}
	return conn
}

func (s *share) grant(conn *grpc.ClientConn, count int, ttl int64) {
	client := pb.NewLeaseClient(conn)
	var wait sync.WaitGroup
	work := make(chan struct{})
	for range 50 {
		wait.Add(1)
		go func() {
			defer wait.Done()
			for range work {
				made, err := client.LeaseGrant(context.Background(), &pb.LeaseGrantRequest{TTL: ttl})
				if err != nil {
					fail("grant", err)
				}
				now := time.Now()
				held := &lease{made.ID, now, now}
				s.mu.Lock()
				s.leases = append(s.leases, held)
				s.index[held.id] = held
				s.mu.Unlock()
			}
		}()
	}
	for range count {
		work <- struct{}{}
	}
	close(work)
	wait.Wait()
}

// due returns the leases that need a keep-alive and marks them as sent. With `again`, it includes
// those whose last keep-alive was not answered.
func (s *share) due(period time.Duration, again bool) []*lease {
	now := time.Now()
	var out []*lease
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, held := range s.leases {
		if now.Sub(held.asked) >= period || (again && held.heard.Before(held.asked)) {
			held.asked = now
			out = append(out, held)
		}
	}
	return out
}

// receive reads a stream's responses until it ends.
func (s *share) receive(stream pb.Lease_LeaseKeepAliveClient, ttl time.Duration) {
	for {
		kept, err := stream.Recv()
		if err != nil {
			return
		}
		now := time.Now()
		s.mu.Lock()
		held := s.index[kept.ID]
		s.answered++
		if kept.TTL <= 0 {
			s.lost++
		}
		if now.Sub(held.heard) > ttl {
			s.late++
		}
		held.heard = now
		if s.answered%16 == 0 {
			s.delays = append(s.delays, now.Sub(held.asked).Seconds()*1000)
		}
		s.mu.Unlock()
	}
}

// keep renews the share's leases until stop is closed, then waits for outstanding responses. It
// starts on links[at] and moves to the next connection when a stream breaks.
func (s *share) keep(links []*grpc.ClientConn, at int, ttl, period time.Duration, stop <-chan struct{}) {
	tick := time.NewTicker(period / 100)
	defer tick.Stop()
	for running, again := true, false; running; again = true {
		stream, err := pb.NewLeaseClient(links[at]).LeaseKeepAlive(context.Background())
		if err != nil {
			if len(links) == 1 {
				fail("stream", err)
			}
			at = (at + 1) % len(links)
			select {
			case <-stop:
				return
			case <-tick.C:
			}
			continue
		}
		done := make(chan struct{})
		go func() {
			defer close(done)
			s.receive(stream, ttl)
		}()
		broken := false
		for running && !broken {
			select {
			case <-stop:
				running = false
			case <-done:
				broken = true
			case <-tick.C:
			}
			for _, held := range s.due(period, again) {
				if err := stream.Send(&pb.LeaseKeepAliveRequest{ID: held.id}); err != nil {
					broken = true
					break
				}
				s.sent++
			}
			again = false
		}
		if broken {
			if len(links) == 1 {
				fail("send", fmt.Errorf("the stream is broken"))
			}
			s.broken++
			at = (at + 1) % len(links)
			<-done
			continue
		}
		if err := stream.CloseSend(); err != nil {
			fail("close", err)
		}
		<-done
	}
}

func cpu() float64 {
	var use syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &use); err != nil {
		fail("getrusage", err)
	}
	return time.Duration(use.Utime.Nano() + use.Stime.Nano()).Seconds()
}

func main() {
	endpoint := flag.String("endpoints", "127.0.0.1:2379", "HOST:PORT[,HOST:PORT...]")
	leases := flag.Int("leases", 100000, "leases")
	conns := flag.Int("conns", 20, "connections, one stream each")
	ttl := flag.Int("ttl", 10, "lease TTL in seconds")
	perTTL := flag.Int("per-ttl", 3, "keep-alives per lease per TTL")
	seconds := flag.Int("seconds", 30, "duration of the run")
	flag.Parse()

	shares := make([]share, *conns)
	endpoints := strings.Split(*endpoint, ",")
	links := make([][]*grpc.ClientConn, *conns)
	var granting, keeping sync.WaitGroup
	stop := make(chan struct{})
	began := time.Now()
	length := time.Duration(*ttl) * time.Second
	for i := range shares {
		for _, address := range endpoints {
			links[i] = append(links[i], dial(address))
		}
		at := i % len(endpoints)
		shares[i].index = map[int64]*lease{}
		count := *leases / *conns
		if i < *leases%*conns {
			count++
		}
		granting.Add(1)
		keeping.Add(1)
		go func() {
			defer granting.Done()
			shares[i].grant(links[i][at], count, int64(*ttl))
		}()
		go func() {
			defer keeping.Done()
			shares[i].keep(links[i], at, length, length/time.Duration(*perTTL), stop)
		}()
	}
	granting.Wait()
	out := result{Leases: *leases, Granted: time.Since(began).Seconds()}
	before := 0
	for i := range shares {
		shares[i].mu.Lock()
		before += shares[i].answered
		shares[i].delays = nil
		shares[i].mu.Unlock()
	}
	if len(endpoints) > 1 {
		fmt.Println("granted")
	}
	began = time.Now()
	time.Sleep(time.Duration(*seconds) * time.Second)
	close(stop)
	keeping.Wait()
	out.Seconds = time.Since(began).Seconds()
	var left *pb.LeaseLeasesResponse
	var err error
	for _, link := range links[0] {
		left, err = pb.NewLeaseClient(link).LeaseLeases(context.Background(), &pb.LeaseLeasesRequest{})
		if err == nil {
			break
		}
	}
	if err != nil {
		fail("list", err)
	}
	out.Left = len(left.Leases)
	var delays []float64
	for i := range shares {
		out.Sent += shares[i].sent
		out.Answers += shares[i].answered
		out.Lost += shares[i].lost
		out.Late += shares[i].late
		out.Broken += shares[i].broken
		delays = append(delays, shares[i].delays...)
	}
	sort.Float64s(delays)
	if n := len(delays); n > 0 {
		out.P50, out.P99, out.Max = delays[n/2], delays[n*99/100], delays[n-1]
	}
	out.Rate = float64(out.Answers-before) / out.Seconds
	out.CPUs = cpu()
	text, err := json.Marshal(out)
	if err != nil {
		fail("result", err)
	}
	fmt.Println(string(text))
}
