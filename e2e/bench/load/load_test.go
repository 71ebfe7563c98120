package main

import (
	"fmt"
	"strings"
	"testing"
)

func TestOnlyExactDeliveryPasses(t *testing.T) {
	for wanted, deliver := range map[string]func(*generator, record){
		"<nil>":      (*generator).receive,
		"lacks 1":    func(*generator, record) {},
		"twice":      func(g *generator, r record) { g.receive(r); g.receive(r) },
		"never sent": func(g *generator, r record) { g.receive(r); r.value[recordBytes-1]++; g.receive(r) },
	} {
		g := &generator{streams: 1, hasConsumer: true}
		g.produce = func(_ load, _ int, records []record, done func(error)) {
			done(nil)
			deliver(g, records[0])
		}
		_, err := g.run(load{Rate: 1, Records: 1, Seconds: 1, BacklogSecondsMax: 1e9}, 0)
		if !strings.Contains(fmt.Sprint(err), wanted) {
			t.Errorf("got %v, wanted %s", err, wanted)
		}
	}
}

func TestDrainRateStartsAtTheFirstCommit(t *testing.T) {
	const second = 1_000_000
	timings := []timing{{delivered: 7 * second}, {delivered: 7 * second}, {delivered: 9 * second}, {delivered: 8 * second}, {delivered: 9 * second}}
	if rate, err := drainRate(timings); rate != 1.5 || err != nil {
		t.Errorf("got %v records per second and the error %v", rate, err)
	}
	if _, err := drainRate(timings[:2]); err == nil {
		t.Error("a single commit has a rate")
	}
}
