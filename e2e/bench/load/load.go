package main

import (
	"context"
	"errors"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	// Records repeat after this many bytes, which is too far apart for compression to notice.
	uniqueBytes = 4 << 20
	// The history is read repeatedly for this long.
	readDuration            = time.Second
	historyRecordsPerAppend = 500
	// Clients connect on first use. This many appends reach all servers, and are not measured.
	connectingAppends = 8
	// A new cluster refuses to create a stream until its servers have found each other.
	clusterTimeout = 180 * time.Second
	retryInterval  = 50 * time.Millisecond
)

var background = context.Background()

// shape is the size and the duration of a load.
type shape struct {
	producers, records, recordBytes, seconds, rate, megabytes, streams int
}

type report map[string]any

// A producer sends the append with the given number to a stream, and waits for the acknowledgement.
type producer func(stream, number int) error

// A consumer waits for the next records, and returns how many arrived together.
type consumer func(context.Context) (int, error)

// measureAppends appends as fast as the server acknowledges, with one append in flight per producer.
func measureAppends(shape shape, connect func() (producer, error)) (report, error) {
	var started atomic.Int64
	sendNext := func(send producer) error {
		// Neighbours differ both in the log and in a stream, so compression finds no repetition.
		turn := int(started.Add(1) - 1)
		return send(turn%shape.streams, turn%shape.streams+turn/shape.streams)
	}
	producers := make([]producer, shape.producers)
	err := concurrently(len(producers), func(index int) (err error) {
		producers[index], err = connect()
		for range min(connectingAppends, shape.streams) {
			if err == nil {
				err = sendNext(producers[index])
			}
		}
		return err
	})
	if err != nil || shape.seconds == 0 {
		return report{}, err
	}
	latencies, begin := make([][]time.Duration, len(producers)), time.Now()
	end := begin.Add(time.Duration(shape.seconds) * time.Second)
	err = concurrently(len(producers), func(index int) error {
		for sent := time.Now(); sent.Before(end); sent = time.Now() {
			if err := sendNext(producers[index]); err != nil {
				return err
			}
			latencies[index] = append(latencies[index], time.Since(sent))
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	seconds, all := time.Since(begin).Seconds(), slices.Concat(latencies...)
	return report{"append_count": started.Load(), "rate": rate(len(all)*shape.records, shape, seconds), "latency_ms": latency(all)}, nil
}

// measurePushes appends at a steady rate. Latency is measured from the time at which a record was due.
// send starts the append of one record, and calls done when that has been acknowledged or has failed.
func measurePushes(shape shape, send func(done func(error)), receive consumer) (report, error) {
	// The goroutine in sleepUntil occupies one of Go's processors.
	runtime.GOMAXPROCS(runtime.GOMAXPROCS(0) + 1)
	count, begin := shape.rate*shape.seconds, time.Now()
	due := func(number int) time.Time {
		return begin.Add(time.Duration(number) * time.Second / time.Duration(shape.rate))
	}
	ctx, fail := context.WithCancelCause(background)
	defer fail(nil)
	acknowledged := make([]time.Duration, count)
	var unacknowledged sync.WaitGroup
	unacknowledged.Add(count)
	go func() {
		for number := range count {
			sleepUntil(due(number))
			send(func(err error) {
				acknowledged[number] = time.Since(due(number))
				if err != nil {
					fail(err)
				}
				unacknowledged.Done()
			})
		}
	}()
	var pushed []time.Duration
	for len(pushed) < count {
		records, err := receive(ctx)
		if err != nil {
			fail(err)
			return nil, context.Cause(ctx)
		}
		now := time.Now()
		for range records {
			pushed = append(pushed, now.Sub(due(len(pushed))))
		}
	}
	unacknowledged.Wait()
	return report{"acknowledged_ms": latency(acknowledged), "pushed_ms": latency(pushed)}, context.Cause(ctx)
}

// measureReads appends a history, and then reads all of it repeatedly, each time with a new consumer.
func measureReads(shape shape, send producer, consume func() (consumer, func(), error)) (report, error) {
	appendBytes := shape.records * shape.recordBytes
	appends := (shape.megabytes*1e6 + appendBytes - 1) / appendBytes
	for number := range appends {
		if err := send(0, number); err != nil {
			return nil, err
		}
	}
	history, passes, begin := appends*shape.records, 0, time.Now()
	for ; time.Since(begin) < readDuration; passes++ {
		receive, disconnect, err := consume()
		if err != nil {
			return nil, err
		}
		for read := 0; read < history; {
			records, err := receive(background)
			if err != nil {
				return nil, err
			}
			read += records
		}
		disconnect()
	}
	return report{"from_writer": rate(passes*history, shape, time.Since(begin).Seconds())}, nil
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

// distinctAppends generates the records of the appends that producers send in rotation.
func distinctAppends(shape shape) [][][]byte {
	count := min(max(uniqueBytes/(shape.records*shape.recordBytes), 1), 4096)
	if shape.seconds == 0 {
		// The time of a restart includes the start of this program.
		count = 1
	}
	appends := make([][][]byte, count)
	for number := range appends {
		for range shape.records {
			appends[number] = append(appends[number], value(shape.recordBytes))
		}
	}
	return appends
}

// The records are those of `pyramid bench`. In these templates, $ is a random hexadecimal digit, % a
// decimal one, and @ one of 16 letters.
const (
	orderStart = `{"id":"$$$$$$$$-$$$$-$$$$-$$$$-$$$$$$$$$$$$","type":"order.placed","items":[`
	orderItem  = `{"sku":"$$$$$$$$$$$$$$","name":"@@@@@@@@@@@@","quantity":1%,"cents":1%%%,"currency":"EUR"}`
	orderEnd   = `]}`
)

var alphabets = map[byte]string{'$': "0123456789abcdef", '%': "0123456789", '@': "etaoinshrdlucmfw"}

// value returns an order in JSON with as many items as fit, padded with spaces. A tiny one is cut off.
func value(size int) []byte {
	items := max(size+1-len(orderStart)-len(orderEnd), 0) / (len(orderItem) + 1)
	order := orderStart + strings.Join(slices.Repeat([]string{orderItem}, items), ",")
	text := []byte(order + strings.Repeat(" ", max(size-len(order)-len(orderEnd), 0)) + orderEnd)[:size]
	for index, letter := range text {
		if letter == '$' || letter == '%' || letter == '@' {
			text[index] = alphabets[letter][rand.IntN(len(alphabets[letter]))]
		}
	}
	return text
}

func rate(records int, shape shape, seconds float64) report {
	perSecond := float64(records) / seconds
	return report{"records_per_second": perSecond, "megabytes_per_second": perSecond * float64(shape.recordBytes) / 1e6}
}

func latency(times []time.Duration) report {
	slices.Sort(times)
	at := func(percent int) float64 { return times[(len(times)-1)*percent/100].Seconds() * 1e3 }
	return report{"p50": at(50), "p99": at(99), "max": at(100)}
}
