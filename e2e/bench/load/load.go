package main

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"syscall"
	"time"
)

const (
	// The most unacknowledged appends at a fixed rate. This is the default of the NATS client.
	inFlightMax = 4000
	// Producers without a fixed rate pause while the consumer lacks this many records.
	backlogRecordsMax = 20_000
	// Due times are multiples of this, so that high rates do not spend the cores on waking up.
	tick = 250 * time.Microsecond
	// After the last acknowledgement, the missing records count as lost if none arrives for this long.
	deliveryTimeout = 30 * time.Second
	// A new cluster refuses to create a stream until its servers have found each other.
	clusterTimeout = 120 * time.Second
	retryInterval  = 50 * time.Millisecond
	// A quiet time is longer by up to the longest interval at which a system polls, so that no poll is in step with it.
	quietJitterMax = 500 * time.Millisecond
)

// A load has either producers, each with one append in flight, or a fixed rate of appends per second.
type load struct {
	Producers, Rate, Records int
	Seconds                  float64
	// If this is set, each producer stops after so many appends.
	Appends int
	// Before each append, a producer waits until the consumer has all records, and then for this long.
	QuietSeconds float64 `json:"quiet_seconds"`
	// A backlog takes two loads. "fill" appends while delivery is stopped, and "drain" waits for those records.
	Backlog string
	// Pyramid's gRPC client divides the keys among this many calls, or else uses one.
	Calls int
	// A fixed rate is abandoned once the consumer is this far behind it.
	BacklogSecondsMax float64 `json:"backlog_seconds_max"`
	kafkaSetting
	// Whether NATS gets the records of an append as an atomic batch, or one by one.
	IsAtomic bool `json:"is_atomic"`
}

// missingMax returns how many records the consumer may lack before the producers pause.
func (l load) missingMax() int {
	switch {
	case l.Backlog == "fill":
		return math.MaxInt
	case l.QuietSeconds > 0:
		return 0
	}
	return backlogRecordsMax
}

// A producer starts an append, and calls done when it is acknowledged or has failed. All goroutines share it.
type producer func(load load, stream int, records []record, done func(error))

// timing has the times of one record, in microseconds since the start of its load. 0 means not yet.
type timing struct{ due, acknowledged, delivered int64 }

// generator schedules, times and verifies the records of all systems.
type generator struct {
	produce     producer
	streams     int
	hasConsumer bool

	mutex sync.Mutex
	begin time.Time
	// The number of the first record of the current load.
	first   int
	timings []timing
	// The number of records that the consumer has, and of acknowledged ones that it lacks.
	delivered, missing         int
	appendError, deliveryError error
}

func (g *generator) micros(at time.Time) int64 {
	return at.Sub(g.begin).Microseconds() + 1
}

func (g *generator) send(load load, due time.Time, done func()) {
	g.mutex.Lock()
	index := len(g.timings)
	for range load.Records {
		g.timings = append(g.timings, timing{due: g.micros(due)})
	}
	g.mutex.Unlock()
	records := make([]record, load.Records)
	for at := range records {
		records[at] = newRecord(g.first + index + at)
	}
	g.produce(load, (g.first+index)/load.Records%g.streams, records, func(err error) {
		defer done()
		now := time.Now()
		g.mutex.Lock()
		defer g.mutex.Unlock()
		if err != nil {
			g.appendError = err
			return
		}
		for at := index; at < index+load.Records; at++ {
			g.timings[at].acknowledged = g.micros(now)
			if g.hasConsumer && g.timings[at].delivered == 0 {
				g.missing++
			}
		}
	})
}

// receive is the handler of every consumer.
func (g *generator) receive(r record) {
	g.receiveAt(r, time.Now())
}

func (g *generator) receiveAt(r record, now time.Time) {
	number, isIntact := r.number()
	g.mutex.Lock()
	defer g.mutex.Unlock()
	switch index := number - g.first; {
	case !isIntact || index >= len(g.timings):
		g.deliveryError = fmt.Errorf("the consumer got a record that was never sent: %q", r)
	case index < 0:
	// An append of an earlier load may have failed, and still have been written.
	case g.timings[index].delivered != 0:
		g.deliveryError = fmt.Errorf("the consumer got record %d twice", number)
	default:
		g.timings[index].delivered = g.micros(now)
		g.delivered++
		if g.timings[index].acknowledged != 0 {
			g.missing--
		}
	}
}

func (g *generator) progress() (delivered, missing int, err error) {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	return g.delivered, g.missing, g.appendError
}

func (g *generator) reset() {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	g.first += len(g.timings)
	g.timings = g.timings[:0]
	g.delivered, g.missing, g.appendError = 0, 0, nil
	g.begin = time.Now()
}

// prime appends to every stream, until that succeeds and the consumer has found the end of its stream.
func (g *generator) prime() error {
	g.reset()
	return retry(func() error {
		var pending sync.WaitGroup
		slots := make(chan struct{}, setupConcurrency)
		for range g.streams {
			slots <- struct{}{}
			pending.Add(1)
			g.send(load{Records: 1}, time.Now(), func() { <-slots; pending.Done() })
		}
		pending.Wait()
		delivered, _, err := g.progress()
		if err != nil {
			g.reset()
		} else if g.hasConsumer && delivered == 0 {
			return errors.New("the consumer gets no records")
		}
		return err
	})
}

func (g *generator) runProducers(load load) {
	concurrently(load.Producers, func(int) error {
		acknowledged := make(chan struct{}, 1)
		for sent := 0; time.Since(g.begin).Seconds() < load.Seconds && (load.Appends == 0 || sent < load.Appends); {
			if _, missing, err := g.progress(); err != nil {
				break
			} else if missing > load.missingMax() {
				time.Sleep(5 * time.Millisecond)
				continue
			}
			if load.QuietSeconds > 0 {
				time.Sleep(time.Duration(load.QuietSeconds*float64(time.Second)) + rand.N(quietJitterMax))
			}
			g.send(load, time.Now(), func() { acknowledged <- struct{}{} })
			<-acknowledged
			sent++
		}
		return nil
	})
}

// runFixedRate returns whether it has sent all records. Waiting for the client counts as latency.
func (g *generator) runFixedRate(load load) bool {
	var pending sync.WaitGroup
	defer pending.Wait()
	slots := make(chan struct{}, inFlightMax)
	done := func() { <-slots; pending.Done() }
	for number := range int(float64(load.Rate) * load.Seconds) {
		due := g.begin.Add((time.Duration(number) * time.Second / time.Duration(load.Rate)).Truncate(tick))
		sleepUntil(due)
		delivered, _, err := g.progress()
		if err != nil || time.Since(g.begin).Seconds()-float64(delivered)/float64(load.Rate*load.Records) > load.BacklogSecondsMax {
			return false
		}
		slots <- struct{}{}
		pending.Add(1)
		g.send(load, due, done)
	}
	return true
}

// run reports a failed append as a result, and a lost, repeated or changed record as an error.
func (g *generator) run(load load, timeout time.Duration) (map[string]any, error) {
	isComplete := true
	switch {
	case load.Backlog == "fill":
		return g.fill(load)
	case load.Backlog == "drain":
	case load.Rate > 0:
		g.reset()
		isComplete = g.runFixedRate(load)
	default:
		g.reset()
		g.runProducers(load)
	}
	if err := g.waitForConsumer(timeout); err != nil {
		return nil, err
	}
	g.mutex.Lock()
	defer g.mutex.Unlock()
	if g.appendError != nil {
		return map[string]any{"failure": g.appendError.Error()}, g.deliveryError
	}
	if !isComplete || len(g.timings) == 0 {
		return map[string]any{"failure": "the consumer fell too far behind"}, g.deliveryError
	}
	report := map[string]any{"records": len(g.timings), "seconds": time.Since(g.begin).Seconds()}
	report["acknowledged_ms"] = percentiles(g.timings, func(t timing) int64 { return t.acknowledged - t.due })
	if g.hasConsumer {
		delivered := func(t timing) int64 { return t.delivered - t.due }
		report["delivered_ms"] = percentiles(g.timings, delivered)
		report["after_acknowledgement_ms"] = percentiles(g.timings, func(t timing) int64 { return t.delivered - t.acknowledged })
		report["last_quarter_ms"] = percentiles(g.timings[len(g.timings)*3/4:], delivered)
	}
	if load.Backlog == "drain" {
		rate, err := drainRate(g.timings)
		report["drain_rate"] = rate
		return report, errors.Join(err, g.deliveryError)
	}
	return report, g.deliveryError
}

// fill runs the producers while no record may arrive.
func (g *generator) fill(load load) (map[string]any, error) {
	g.reset()
	g.runProducers(load)
	delivered, missing, err := g.progress()
	if delivered > 0 {
		err = fmt.Errorf("the consumer got %d records of a backlog while delivery was stopped", delivered)
	}
	return map[string]any{"records": missing}, err
}

// waitForConsumer waits until the consumer has every acknowledged record, for as long as records keep arriving.
func (g *generator) waitForConsumer(timeout time.Duration) error {
	fewest, deadline := math.MaxInt, time.Time{}
	for ; ; time.Sleep(time.Millisecond) {
		switch _, missing, _ := g.progress(); {
		case missing == 0:
			return nil
		case missing < fewest:
			fewest, deadline = missing, time.Now().Add(timeout)
		case time.Now().After(deadline):
			return fmt.Errorf("the consumer lacks %d acknowledged records after %v", missing, timeout)
		}
	}
}

// drainRate returns the records per second from the consumer's first commit to its last. That leaves out the start
// of the sender, and so the records of the first commit do not count.
func drainRate(timings []timing) (float64, error) {
	byDelivery := func(a, b timing) int { return cmp.Compare(a.delivered, b.delivered) }
	first, last := slices.MinFunc(timings, byDelivery).delivered, slices.MaxFunc(timings, byDelivery).delivered
	if first == last {
		return 0, errors.New("the backlog is too small for a rate, because it arrived in one commit")
	}
	later := 0
	for _, timing := range timings {
		if timing.delivered > first {
			later++
		}
	}
	return float64(later) / float64(last-first) * 1e6, nil
}

// percentiles are exact, and in milliseconds.
func percentiles(timings []timing, duration func(timing) int64) map[string]float64 {
	micros := make([]int64, len(timings))
	for index, timing := range timings {
		micros[index] = duration(timing)
	}
	slices.Sort(micros)
	at := func(percent int) float64 { return float64(micros[(len(micros)-1)*percent/100]) / 1e3 }
	return map[string]float64{"p50": at(50), "p99": at(99)}
}

// concurrently runs count goroutines, and waits for all of them.
func concurrently(count int, run func(index int) error) error {
	errs := make([]error, count)
	var running sync.WaitGroup
	for index := range count {
		running.Go(func() { errs[index] = run(index) })
	}
	running.Wait()
	return errors.Join(errs...)
}

// workers returns a function that hands a job to one of count goroutines, and blocks while all are busy.
// Lasting goroutines keep their stacks, which would otherwise grow in every job.
func workers(count int) func(job func()) {
	jobs := make(chan func())
	for range count {
		go func() {
			for job := range jobs {
				job()
			}
		}()
	}
	return func(job func()) { jobs <- job }
}

// sleepUntil uses a system call, because Go's timers can be a millisecond late.
func sleepUntil(due time.Time) {
	for wait := time.Until(due); wait > 0; wait = time.Until(due) {
		syscall.Nanosleep(new(syscall.NsecToTimespec(wait.Nanoseconds())), nil)
	}
}

func retry(attempt func() error) error {
	deadline := time.Now().Add(clusterTimeout)
	for {
		if err := attempt(); err == nil || time.Now().After(deadline) {
			return err
		}
		time.Sleep(retryInterval)
	}
}
