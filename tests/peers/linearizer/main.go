// Command linearizer decides whether a client history is linearizable under etcd's semantics. It
// reads JSON lines from standard input and prints one JSON object: verdict ("linearizable",
// "illegal" or "undecided"), operations, open and seconds. For "illegal" it adds the length of the
// longest partial order and the first operation that cannot follow it. The exit status is 0 for any
// verdict, and 2 if the history cannot be read.
//
// The model is the whole store: a global revision, and each key's value, version, creation revision
// and modification revision. Every response includes its revision, which leaves few possible orders
// and keeps the search cheap. Only open writes are expensive. To resolve them, end the history with
// reads at each revision that has no known write. Serializable gets are sufficient.
//
// Input lines look like this, with times in nanoseconds from a single clock:
//
//	{"op": "begin", "revision": 7}                 the initial store, without the history's keys
//	{"op": "put|get|delete|cas", "client": 3, "key": "a", "call": 10, "return": 20,
//	 "value": "v1",                                put, cas
//	 "expect": 12,                                 cas: the key's modification revision, 0: absent
//	 "serializable": true,                         get: may be stale
//	 "result": "ok|applied|open",                  the outcome, see below
//	 "revision": 13, "deleted": 1, "succeeded": true,
//	 "shown": true, "found": {"value": "v0", "version": 1, "created": 12, "modified": 12}}
//
// An "open" operation has an unknown outcome: it was executed once at any time after the call, or
// never. An "applied" operation was executed at `revision`, but the rest of its response is
// unknown. If "shown" is true, `found` is the result of the get or failed cas, or null if the key
// did not exist. A history omits operations that were certainly not executed.
package main

import (
	"bufio"
	"encoding/json"
	"flag"
	"fmt"
	"math"
	"os"
	"time"

	"github.com/anishathalye/porcupine"
)

const keysMax = 32

type found struct {
	Value    string `json:"value"`
	Version  int64  `json:"version"`
	Created  int64  `json:"created"`
	Modified int64  `json:"modified"`
}

type line struct {
	Op           string `json:"op"`
	Client       int    `json:"client"`
	Key          string `json:"key"`
	Call         int64  `json:"call"`
	Return       int64  `json:"return"`
	Value        string `json:"value"`
	Expect       int64  `json:"expect"`
	Serializable bool   `json:"serializable"`
	Result       string `json:"result"`
	Revision     int64  `json:"revision"`
	Deleted      int64  `json:"deleted"`
	Succeeded    bool   `json:"succeeded"`
	Shown        bool   `json:"shown"`
	Found        *found `json:"found"`

	number int // line number in the input
	key    int
	seen   bool // another operation saw its value at Revision
}

// store is the state of the model. It is compared and copied as a value.
type store struct {
	revision int64
	answered int // operations so far that saw this revision without changing it
	keys     [keysMax]found
}

type verdict struct {
	Verdict    string  `json:"verdict"`
	Operations int     `json:"operations"`
	Open       int     `json:"open"`
	Seconds    float64 `json:"seconds"`
	Ordered    int     `json:"ordered,omitempty"`
	First      string  `json:"first,omitempty"`
}

func fail(what string, err error) {
	fmt.Fprintf(os.Stderr, "linearizer: %s: %v\n", what, err)
	os.Exit(2)
}

func (s store) put(key int, value string) store {
	s.revision, s.answered = s.revision+1, 0
	old := s.keys[key]
	if old.Modified == 0 {
		old.Created = s.revision
	}
	s.keys[key] = found{value, old.Version + 1, old.Created, s.revision}
	return s
}

func (s store) shows(l *line) bool {
	if !l.Shown {
		return true
	}
	if l.Found == nil {
		return s.keys[l.key].Modified == 0
	}
	return s.keys[l.key] == *l.Found
}

// execute returns the state after an operation and whether the recorded response matches.
func (s store) execute(l *line) (store, bool) {
	next := s
	here := s.keys[l.key]
	fits := true
	switch l.Op {
	case "put":
		next = s.put(l.key, l.Value)
	case "get":
		fits = s.shows(l)
	case "delete":
		gone := int64(0)
		if here.Modified != 0 {
			gone = 1
			next.revision, next.answered = s.revision+1, 0
			next.keys[l.key] = found{}
		}
		fits = l.Deleted == gone
	case "cas":
		wins := here.Modified == l.Expect
		if wins {
			next = s.put(l.key, l.Value)
		}
		fits = l.Succeeded == wins && (wins || s.shows(l))
	}
	switch l.Result {
	case "ok":
		return next, fits && l.Revision == next.revision
	case "applied":
		return next, l.Revision == next.revision
	}
	return next, true
}

// read parses the history. Values are unique, so if another operation saw the value of an open
// write, that reveals the write's revision.
func read() (first int64, lines []*line) {
	in := bufio.NewScanner(os.Stdin)
	in.Buffer(nil, 1<<24)
	names := map[string]int{}
	for number := 1; in.Scan(); number++ {
		l := &line{number: number}
		if err := json.Unmarshal(in.Bytes(), l); err != nil {
			fail(fmt.Sprintf("line %d", number), err)
		}
		switch l.Op {
		case "begin":
			first = l.Revision
			continue
		case "put", "get", "delete", "cas":
		default:
			fail(fmt.Sprintf("line %d", number), fmt.Errorf("op %q", l.Op))
		}
		switch l.Result {
		case "ok", "applied", "open":
		default:
			fail(fmt.Sprintf("line %d", number), fmt.Errorf("result %q", l.Result))
		}
		at, known := names[l.Key]
		if !known {
			at = len(names)
			names[l.Key] = at
		}
		if at >= keysMax {
			fail(fmt.Sprintf("line %d", number), fmt.Errorf("more than %d keys", keysMax))
		}
		l.key = at
		lines = append(lines, l)
	}
	if err := in.Err(); err != nil {
		fail("history", err)
	}
	seen := map[string]int64{}
	for _, l := range lines {
		if l.Found != nil {
			seen[l.Found.Value] = l.Found.Modified
		}
	}
	for _, l := range lines {
		if at := seen[l.Value]; l.Result == "open" && l.Value != "" && at != 0 {
			l.Result, l.Revision, l.seen = "applied", at, true
		}
	}
	return first, lines
}

// changes reports whether an operation is known to have created its revision.
func changes(l *line) bool {
	switch l.Result {
	case "ok":
		return l.Op == "put" || l.Op == "delete" && l.Deleted > 0 || l.Op == "cas" && l.Succeeded
	case "applied":
		return l.Op == "put" || l.seen
	}
	return false
}

func main() {
	limit := flag.Duration("timeout", time.Minute, "time limit for the search")
	flag.Parse()
	first, lines := read()
	taken := map[int64]bool{}
	lookers := map[int64]int{}
	operations := make([]porcupine.Operation, 0, len(lines))
	open := 0
	for _, l := range lines {
		call, end := l.Call, l.Return
		if changes(l) {
			taken[l.Revision] = true
		} else if l.Result == "ok" {
			lookers[l.Revision]++
		}
		if l.Serializable {
			call = math.MinInt64
		}
		if l.Result == "open" || end == 0 {
			open++
			end = math.MaxInt64
		}
		operations = append(operations, porcupine.Operation{
			ClientId: l.Client, Input: l, Call: call, Output: l, Return: end,
		})
	}
	model := porcupine.Model{
		Init: func() any { return store{revision: first} },
		Step: func(state, input, _ any) (bool, any) {
			now, l := state.(store), input.(*line)
			next, fits := now.execute(l)
			if next.revision == now.revision {
				if l.Result == "ok" {
					next.answered++
				}
			} else if now.answered != lookers[now.revision] {
				// All operations that saw this revision must precede the next one.
				fits = false
			}
			// An open write cannot create a revision that belongs to another write.
			if l.Result == "open" && next.revision != now.revision && taken[next.revision] {
				fits = false
			}
			return fits, next
		},
		Equal: func(a, b any) bool { return a.(store) == b.(store) },
	}
	begun := time.Now()
	result, info := porcupine.CheckOperationsVerbose(model, operations, *limit)
	out := verdict{
		Operations: len(operations), Open: open, Seconds: time.Since(begun).Seconds(),
	}
	switch result {
	case porcupine.Ok:
		out.Verdict = "linearizable"
	case porcupine.Illegal:
		out.Verdict = "illegal"
		explain(&out, operations, info)
	default:
		out.Verdict = "undecided"
	}
	if err := json.NewEncoder(os.Stdout).Encode(out); err != nil {
		fail("output", err)
	}
}

// explain reports the earliest-finishing operation that is missing from the longest partial order.
func explain(out *verdict, operations []porcupine.Operation, info porcupine.LinearizationInfo) {
	longest := map[int]bool{}
	for _, partitions := range info.PartialLinearizations() {
		for _, order := range partitions {
			if len(order) > len(longest) {
				longest = map[int]bool{}
				for _, at := range order {
					longest[at] = true
				}
			}
		}
	}
	out.Ordered = len(longest)
	var worst *line
	for at, operation := range operations {
		l := operation.Input.(*line)
		if longest[at] || operation.Return == math.MaxInt64 {
			continue
		}
		if worst == nil || l.Return < worst.Return {
			worst = l
		}
	}
	if worst != nil {
		text, _ := json.Marshal(worst)
		out.First = fmt.Sprintf("line %d: %s", worst.number, text)
	}
}
