// Command load is the Go program of ../programs.py, which describes its arguments and its output.
// If CPU_PROFILE names a file, it writes a profile for `go tool pprof` there.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"math"
	"os"
	"runtime/pprof"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"kvnode"
)

const timeout = time.Minute

type job struct {
	URLs                     []string
	Operation                string
	Connections, Tasks, Keys int
	ValueBytes               int     `json:"value_bytes"`
	WarmUpSeconds            float64 `json:"warm_up_seconds"`
	Seconds                  float64
	Config                   kvnode.Config
}

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

func duration(seconds float64) time.Duration {
	return time.Duration(seconds * float64(time.Second))
}

func cpuSeconds() float64 {
	var usage syscall.Rusage
	must(0, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano()).Seconds()
}

func main() {
	var j job
	must(0, json.Unmarshal([]byte(os.Args[1]), &j))
	if path := os.Getenv("CPU_PROFILE"); path != "" {
		must(0, pprof.StartCPUProfile(must(os.Create(path))))
		defer pprof.StopCPUProfile()
	}
	// Without a deadline, NATS's client would start a timer for each request.
	ctx, cancel := context.WithTimeout(context.Background(), timeout+duration(j.Seconds))
	defer cancel()

	stores := make([]store, j.Connections)
	for n := range stores {
		if url := j.URLs[n%len(j.URLs)]; strings.HasPrefix(url, "nats:") {
			stores[n] = connectToNATS(ctx, url, j.Operation == "fill")
		} else {
			stores[n] = connectToKvnode(url, j.Config, j.Operation == "serializable get")
		}
	}
	run(ctx, j, stores)
}

func run(ctx context.Context, j job, stores []store) {
	value := make([]byte, j.ValueBytes)
	keys := make([]string, j.Keys)
	for n := range keys {
		keys[n] = fmt.Sprintf("key/%d", n)
	}
	reads := strings.HasSuffix(j.Operation, "get")
	var started, done, limit atomic.Int64
	limit.Store(math.MaxInt64)
	if j.Operation == "fill" {
		limit.Store(int64(len(keys)))
	}
	repeat := func(s store) {
		for n := started.Add(1); n <= limit.Load(); n = started.Add(1) {
			key := keys[n%int64(len(keys))]
			if !reads {
				s.put(ctx, key, value)
			} else if len(s.get(ctx, key)) != len(value) {
				log.Fatalf("%s has a wrong value", key)
			}
			done.Add(1)
		}
	}

	var tasks sync.WaitGroup
	defer tasks.Wait()
	for _, s := range stores {
		for range j.Tasks {
			tasks.Go(func() { repeat(s) })
		}
	}
	if j.Operation == "fill" {
		return
	}
	begun := time.Now()
	for _, seconds := range []float64{j.WarmUpSeconds, j.Seconds} {
		time.Sleep(duration(seconds))
		fmt.Println(done.Load(), time.Since(begun).Seconds(), cpuSeconds())
	}
	limit.Store(0)
}
