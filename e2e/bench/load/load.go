package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"runtime"
	"slices"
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
	// The number of streams that are created concurrently.
	createConcurrency = 128
	// A new cluster refuses to create a stream until its servers have found each other.
	clusterTimeout = 60 * time.Second
	retryInterval  = 50 * time.Millisecond
)

var background = context.Background()

// shape is the size and the duration of a load.
type shape struct {
	producers, records, recordBytes, seconds, rate, partitions, megabytes, readers, streams int
}

type report map[string]any

// A producer sends the append with the given number and waits for the acknowledgement.
type producer func(number int) error

// A consumer waits for the next records, and returns how many arrived together.
type consumer func(context.Context) (int, error)

// connected sends an append that is not measured, for clients that connect on first use.
func connected(send producer) (producer, error) {
	return send, send(0)
}

// measureAppends appends as fast as the server acknowledges, with one append in flight per producer.
func measureAppends(shape shape, connect func(index int) (producer, error)) (report, error) {
	producers := make([]producer, shape.producers)
	for index := range producers {
		var err error
		if producers[index], err = connect(index); err != nil {
			return nil, err
		}
	}
	latencies, begin := make([][]time.Duration, len(producers)), time.Now()
	end := begin.Add(time.Duration(shape.seconds) * time.Second)
	err := concurrently(len(producers), func(index int) (err error) {
		latencies[index], err = produce(producers[index], end)
		return err
	})
	if err != nil {
		return nil, err
	}
	seconds, all := time.Since(begin).Seconds(), slices.Concat(latencies...)
	return report{"rate": rate(len(all)*shape.records, shape, seconds), "latency_ms": latency(all), "seconds": seconds}, nil
}

func produce(send producer, end time.Time) ([]time.Duration, error) {
	var latencies []time.Duration
	for number := 0; number == 0 || time.Now().Before(end); number++ {
		begin := time.Now()
		if err := send(number); err != nil {
			return nil, err
		}
		latencies = append(latencies, time.Since(begin))
	}
	return latencies, nil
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

// measureReads appends a history. Each reader then reads all of it repeatedly, each time with a new consumer.
func measureReads(shape shape, send producer, consume func() (consumer, func(), error)) (report, error) {
	appendBytes := shape.records * shape.recordBytes
	appends := (shape.megabytes*1e6 + appendBytes - 1) / appendBytes
	for number := range appends {
		if err := send(number); err != nil {
			return nil, err
		}
	}
	history, begin := appends*shape.records, time.Now()
	var passes atomic.Int64
	err := concurrently(shape.readers, func(int) error {
		for time.Since(begin) < readDuration {
			receive, disconnect, err := consume()
			if err != nil {
				return err
			}
			for read := 0; read < history; {
				records, err := receive(background)
				if err != nil {
					return err
				}
				read += records
			}
			disconnect()
			passes.Add(1)
		}
		return nil
	})
	return report{"rate": rate(int(passes.Load())*history, shape, time.Since(begin).Seconds())}, err
}

// measureCreates creates empty streams.
func measureCreates(shape shape, create func(stream string) error) (report, error) {
	var started atomic.Int64
	begin := time.Now()
	err := concurrently(createConcurrency, func(int) error {
		for number := started.Add(1) - 1; number < int64(shape.streams); number = started.Add(1) - 1 {
			if err := create(fmt.Sprintf("idle-%08d", number)); err != nil {
				return err
			}
		}
		return nil
	})
	return report{"created_per_second": float64(shape.streams) / time.Since(begin).Seconds()}, err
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

// value returns text from an alphabet of 16 letters, which compresses to half its size.
func value(size int) []byte {
	text := make([]byte, size)
	rand.Read(text)
	for index := range text {
		text[index] = 'a' + text[index]&15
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
