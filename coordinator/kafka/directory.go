package kafka

// offsetStore is the part of *directory.Directory that holds the committed offset of each partition.
type offsetStore interface {
	Position(source string) int64
}
