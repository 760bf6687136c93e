package badger

import "bytes"

// IteratorOptions has no fields, so a solution that asks for more than a forward scan doesn't compile.
type IteratorOptions struct{}

var DefaultIteratorOptions IteratorOptions

// Iterator visits the keys that the engine had at the start of its transaction.
type Iterator struct {
	version *version
	at      int
}

func (t *Txn) NewIterator(IteratorOptions) *Iterator {
	if !t.IsOpen() {
		panic(ErrDiscardedTxn)
	}
	return &Iterator{version: t.version}
}

func (i *Iterator) Seek(key []byte) { i.at, _ = i.version.find(key) }
func (i *Iterator) Rewind()         { i.at = 0 }
func (i *Iterator) Next()           { i.at++ }
func (i *Iterator) Close()          {}
func (i *Iterator) Valid() bool     { return i.at < len(i.version.sorted) }
func (i *Iterator) Item() *Item     { return &Item{*i.version.sorted[i.at]} }

func (i *Iterator) ValidForPrefix(prefix []byte) bool {
	return i.Valid() && bytes.HasPrefix(i.Item().Key(), prefix)
}

// Item is a key with its value, as a read returns them.
type Item struct {
	entry Entry
}

func (i *Item) Key() []byte                         { return i.entry.Key }
func (i *Item) KeyCopy(to []byte) []byte            { return append(to[:0], i.entry.Key...) }
func (i *Item) Value() ([]byte, error)              { return i.entry.Value, nil }
func (i *Item) ValueCopy(to []byte) ([]byte, error) { return append(to[:0], i.entry.Value...), nil }
func (i *Item) ValueSize() int                      { return len(i.entry.Value) }
func (i *Item) EstimatedSize() int64                { return int64(len(i.entry.Key) + i.ValueSize()) }
func (i *Item) String() string                      { return string(i.entry.Key) }
func (i *Item) Version() uint64                     { return 0 }
func (i *Item) IsEmpty() bool                       { return false }
func (i *Item) IsDeleted() bool                     { return false }
func (i *Item) UserMeta() []byte                    { return nil }
