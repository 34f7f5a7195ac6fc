//go:build !goexperiment.jsonv2

package cronoq

// No type implements these; see json_v2.go.
type (
	jsonMarshalerTo     interface{ never() }
	jsonUnmarshalerFrom interface{ never() }
	textAppender        interface {
		AppendText([]byte) ([]byte, error)
		never()
	}
)
