// Package rand stands in for math/rand, so that a run repeats even if a solution seeds from the clock.
//
// It ignores all seeds. Each source draws from the global one, which the adapter seeds at each start.
package rand

import "math/rand"

type (
	Rand     = rand.Rand
	Source   = rand.Source
	Source64 = rand.Source64
	Zipf     = rand.Zipf
)

var (
	ExpFloat64  = rand.ExpFloat64
	Float32     = rand.Float32
	Float64     = rand.Float64
	Int         = rand.Int
	Int31       = rand.Int31
	Int31n      = rand.Int31n
	Int63       = rand.Int63
	Int63n      = rand.Int63n
	Intn        = rand.Intn
	New         = rand.New
	NewZipf     = rand.NewZipf
	NormFloat64 = rand.NormFloat64
	Perm        = rand.Perm
	Read        = rand.Read
	Shuffle     = rand.Shuffle
	Uint32      = rand.Uint32
	Uint64      = rand.Uint64
)

func Seed(int64) {}

func NewSource(int64) Source { return globalSource{} }

type globalSource struct{}

func (globalSource) Seed(int64)     {}
func (globalSource) Int63() int64   { return rand.Int63() }
func (globalSource) Uint64() uint64 { return rand.Uint64() }
