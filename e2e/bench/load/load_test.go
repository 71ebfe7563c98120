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
