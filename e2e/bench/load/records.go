package main

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
)

const (
	recordBytes = 1024
	keyCount    = 1024
	// Values repeat after 4 MiB, which is too far apart for compression to notice.
	valueCount = 4096
	// The last 12 hexadecimal digits of an order's id are the number of its record.
	numberStart, numberEnd = 31, 43
)

type record struct{ key, value []byte }

// templates are the same in every run.
var templates = func() (all [valueCount]record) {
	random := rand.New(rand.NewPCG(1, 1))
	for index := range all {
		all[index] = record{fmt.Append(nil, "customer-", random.IntN(keyCount)), value(recordBytes, random)}
	}
	return all
}()

func newRecord(number int) record {
	template := templates[number%valueCount]
	value := bytes.Clone(template.value)
	for at := numberEnd - 1; at >= numberStart; at-- {
		value[at] = "0123456789abcdef"[number%16]
		number /= 16
	}
	return record{template.key, value}
}

// number returns the argument of newRecord, and whether the key and the value are unchanged.
func (r record) number() (int, bool) {
	if len(r.value) != recordBytes {
		return 0, false
	}
	number, err := strconv.ParseUint(string(r.value[numberStart:numberEnd]), 16, 64)
	template := templates[number%valueCount]
	return int(number), err == nil && bytes.Equal(r.key, template.key) &&
		bytes.Equal(r.value[:numberStart], template.value[:numberStart]) &&
		bytes.Equal(r.value[numberEnd:], template.value[numberEnd:])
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
func value(size int, random *rand.Rand) []byte {
	items := max(size+1-len(orderStart)-len(orderEnd), 0) / (len(orderItem) + 1)
	order := orderStart + strings.Join(slices.Repeat([]string{orderItem}, items), ",")
	text := []byte(order + strings.Repeat(" ", max(size-len(order)-len(orderEnd), 0)) + orderEnd)[:size]
	for index, letter := range text {
		if letter == '$' || letter == '%' || letter == '@' {
			text[index] = alphabets[letter][random.IntN(len(alphabets[letter]))]
		}
	}
	return text
}
