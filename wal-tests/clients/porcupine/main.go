// Checks the histories of registers for linearizability with Porcupine.
//
// The argument is a JSON file that maps each key to its requests. The output lists the keys by
// Porcupine's verdict: Ok, Illegal, or Unknown if the search timed out.
package main

import (
	"encoding/json"
	"log"
	"math"
	"os"
	"time"

	"github.com/anishathalye/porcupine"
)

// A request as its client saw it. Written values are positive, and an unset register holds 0.
type request struct {
	Kind         string // "read", "set" or "cas"
	Value        int64  // The value that was read, or that was to be written.
	Expected     int64
	Swapped      bool
	Acknowledged bool // Otherwise the outcome is unknown.
	Begun, Ended int64
}

var register = porcupine.Model{
	Init: func() any { return int64(0) },
	Step: func(state, input, _ any) (bool, any) {
		switch r := input.(request); r.Kind {
		case "read":
			return state == r.Value, state
		case "set":
			return true, r.Value
		case "cas":
			if state == r.Expected {
				return !r.Acknowledged || r.Swapped, r.Value
			}
			return !r.Acknowledged || !r.Swapped, state
		default:
			panic("unknown kind of request: " + r.Kind)
		}
	},
}

func check(requests []request) porcupine.CheckResult {
	observed := map[int64]bool{}
	for _, r := range requests {
		if r.Kind == "read" {
			observed[r.Value] = true
		}
	}
	var all, likely []porcupine.Operation
	for _, r := range requests {
		operation := porcupine.Operation{Input: r, Call: r.Begun, Return: r.Ended}
		if !r.Acknowledged {
			// The write may take effect at any later time. After all others, that equals never.
			operation.Return = math.MaxInt64
		}
		all = append(all, operation)
		if r.Acknowledged || observed[r.Value] {
			likely = append(likely, operation)
		}
	}
	// Each unknown outcome can double the search, so first omit those that no read has observed.
	// An order of the rest is also an order of the whole history, with the omitted writes last.
	if porcupine.CheckOperationsTimeout(register, likely, time.Minute) == porcupine.Ok {
		return porcupine.Ok
	}
	return porcupine.CheckOperationsTimeout(register, all, time.Minute)
}

func main() {
	text, err := os.ReadFile(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	var histories map[uint64][]request
	if err := json.Unmarshal(text, &histories); err != nil {
		log.Fatal(err)
	}
	keys := map[porcupine.CheckResult][]uint64{}
	for key, requests := range histories {
		verdict := check(requests)
		keys[verdict] = append(keys[verdict], key)
	}
	if err := json.NewEncoder(os.Stdout).Encode(keys); err != nil {
		log.Fatal(err)
	}
}
