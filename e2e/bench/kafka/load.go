package main

import (
	"crypto/rand"
	"errors"
	"slices"
	"sync"
	"time"
)

// Records repeat after this many bytes, which is too far apart for compression to notice.
const uniqueBytes = 4 << 20

// shape is the size and the duration of a load.
type shape struct {
	producers, records, recordBytes, seconds, rate int
}

type report map[string]any

// A producer sends the append with the given number and waits for the acknowledgement.
type producer func(number int) error

// measureAppends appends as fast as the server acknowledges, with one append in flight per producer.
func measureAppends(shape shape, connect func(index int) (producer, error)) (report, error) {
	producers := make([]producer, shape.producers)
	for index := range producers {
		var err error
		if producers[index], err = connect(index); err != nil {
			return nil, err
		}
		// The first append opens the connection, and is not measured.
		if err = producers[index](0); err != nil {
			return nil, err
		}
	}
	latencies, errs := make([][]time.Duration, len(producers)), make([]error, len(producers))
	begin := time.Now()
	end := begin.Add(time.Duration(shape.seconds) * time.Second)
	var running sync.WaitGroup
	for index, send := range producers {
		running.Go(func() { latencies[index], errs[index] = produce(send, end) })
	}
	running.Wait()
	seconds := time.Since(begin).Seconds()
	if err := errors.Join(errs...); err != nil {
		return nil, err
	}
	all := slices.Concat(latencies...)
	perSecond := float64(len(all)*shape.records) / seconds
	rate := report{
		"records_per_second":   perSecond,
		"megabytes_per_second": perSecond * float64(shape.recordBytes) / 1e6,
	}
	return report{"rate": rate, "latency_ms": latency(all), "seconds": seconds}, nil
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

// distinctAppends generates the records of the appends that producers send in rotation.
func distinctAppends(shape shape) [][][]byte {
	appends := make([][][]byte, min(max(uniqueBytes/(shape.records*shape.recordBytes), 1), 4096))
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

func latency(times []time.Duration) report {
	slices.Sort(times)
	at := func(percent int) float64 { return times[(len(times)-1)*percent/100].Seconds() * 1e3 }
	return report{"p50": at(50), "p99": at(99), "max": at(100)}
}
