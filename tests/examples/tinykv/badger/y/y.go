// Package y stands in for the utilities of badger that TinyKV uses.
package y

import "fmt"

type ValueStruct struct {
	Value []byte
}

func Assert(holds bool) { AssertTruef(holds, "an assertion fails") }

func AssertTruef(holds bool, format string, arguments ...interface{}) {
	if !holds {
		panic(fmt.Sprintf(format, arguments...))
	}
}

func SafeCopy(to, from []byte) []byte { return append(to[:0], from...) }
