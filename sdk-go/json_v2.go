//go:build goexperiment.jsonv2

package cronoq

import (
	"encoding"
	jsonv2 "encoding/json/v2"
)

// The methods that encoding/json calls only if it is built on version 2.
type (
	jsonMarshalerTo     = jsonv2.MarshalerTo
	jsonUnmarshalerFrom = jsonv2.UnmarshalerFrom
	textAppender        = encoding.TextAppender
)
