// The Go program of rows.py. It is built with clientv3.go or with native.go.
package main

import (
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

var value = strings.Repeat("v", 256)

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

func cpuSeconds() float64 {
	var usage syscall.Rusage
	syscall.Getrusage(syscall.RUSAGE_SELF, &usage)
	return float64(usage.Utime.Nano()+usage.Stime.Nano()) / 1e9
}

func main() {
	countKeys := operations(os.Args[2], os.Args[4])[os.Args[3]]
	expected, tasks := must(strconv.Atoi(os.Args[5])), must(strconv.Atoi(os.Args[6]))
	seconds := must(strconv.ParseFloat(os.Args[7], 64))

	countKeys()
	var group sync.WaitGroup
	var done atomic.Int64
	started, before := time.Now(), cpuSeconds()
	for range tasks {
		group.Go(func() {
			for more := true; more; more = time.Since(started).Seconds() < seconds {
				if count := countKeys(); count != expected {
					log.Fatalf("got %d of %d keys", count, expected)
				}
				done.Add(1)
			}
		})
	}
	group.Wait()
	fmt.Println(done.Load(), time.Since(started).Seconds(), cpuSeconds()-before)
}
