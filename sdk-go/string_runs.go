package cronoq

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"log/slog"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"
)

// The parameter "strings=3+1" tells text from the base64 beside it. It counts alternating runs of
// text and of other strings, in the order of orderedStrings. See docs/payloads.md.

// runsMax keeps a content type short. It is even, so that the last run is not text.
const runsMax = 24

var warnOfUnmarkedText = sync.OnceFunc(func() {
	slog.Warn("cronoq: a payload mixes bytes with more text that looks like base64 than its content type " +
		"can mark, so a reader that declares such text as bytes would decode it; use MessagePack")
})

// stringsMark returns the parameter for a value's payload, or "" if none of its text looks like base64.
func stringsMark(value any, payload []byte, media string) string {
	var found leaves
	found.add(reflect.ValueOf(value))
	texts, hasDoubt := setOf(found.texts), false
	for _, text := range base64Among(texts, found.data) {
		delete(texts, text)
	}
	for text := range texts {
		hasDoubt = hasDoubt || !strings.ContainsAny(text, "-_")
	}
	if !hasDoubt {
		return ""
	}
	runs := []int{0}
	for _, text := range orderedStrings(payload, media) {
		if isTextRun := len(runs)%2 == 1; texts[text] != isTextRun {
			if len(runs) < runsMax {
				runs = append(runs, 0)
			} else {
				warnOfUnmarkedText()
			}
		}
		runs[len(runs)-1]++
	}
	counts := make([]string, len(runs))
	for index, run := range runs {
		counts[index] = strconv.Itoa(run)
	}
	return ";strings=" + strings.Join(counts, "+")
}

// markedTexts returns the strings that are marked as text; none for the counts of another payload.
func markedTexts(payload []byte, contentType, media string) map[string]bool {
	runs := parameterOf(contentType, "strings")
	if runs == "" {
		return nil
	}
	rest, texts := orderedStrings(payload, media), map[string]bool{}
	for index, run := range strings.Split(runs, "+") {
		count, err := strconv.Atoi(run)
		if err != nil || count < 0 || count > len(rest) {
			return nil
		}
		if index%2 == 0 {
			for _, text := range rest[:count] {
				texts[text] = true
			}
		}
		rest = rest[count:]
	}
	if len(rest) > 0 {
		return nil
	}
	return texts
}

// checkTextsKept fails if encoding/json has decoded a string that is marked as text.
func checkTextsKept(payload []byte, contentType string, into any) error {
	texts := markedTexts(payload, contentType, jsonType)
	if err := checkTextBytes(contentType, into); err != nil || len(texts) == 0 {
		return err
	}
	found := leaves{entered: map[reflect.Value]bool{}}
	found.add(reflect.ValueOf(into))
	suspects := base64Among(texts, found.data)
	if len(suspects) == 0 {
		return nil
	}
	// Other fields may have the same bytes, while each such text is still a string.
	var sent leaves
	sent.addJSON(payload)
	lost := map[string]int{}
	for _, text := range sent.texts {
		lost[text]++
	}
	for _, text := range found.texts {
		lost[text]--
	}
	if slices.ContainsFunc(suspects, func(text string) bool { return lost[text] > 0 }) {
		return errors.New("its sender wrote text, which would be taken for base64; send bytes, or use a string here")
	}
	return nil
}

// base64Among returns the texts that decode to some of the data.
func base64Among(texts map[string]bool, data [][]byte) (found []string) {
	byData := make(map[string][]string, len(texts))
	for text := range texts {
		if part, err := fromBase64(text, urlSafe); err == nil {
			byData[string(part)] = append(byData[string(part)], text)
		}
	}
	for _, part := range data {
		found = append(found, byData[string(part)]...)
	}
	return found
}

// orderedStrings returns the distinct strings that look like base64, by length and then by their letters.
func orderedStrings(payload []byte, media string) []string {
	var found leaves
	var plain any
	if media == jsonType {
		found.addJSON(payload)
	} else if decode(payload, media, &plain, media, false) == nil {
		found.add(reflect.ValueOf(plain))
	}
	slices.SortFunc(found.texts, func(one, other string) int {
		return cmp.Or(len(one)-len(other), strings.Compare(one, other))
	})
	return slices.Compact(found.texts)
}

// leaves are the bytes in a value, and its texts that look like base64. Keys are not among them.
type leaves struct {
	texts []string
	data  [][]byte
	// entered is set for a decoded value, which may have cycles and need not be fit to marshal.
	entered map[reflect.Value]bool
}

var isBase64Letter = func() (table [256]bool) {
	for _, letter := range "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/-_=" {
		table[letter] = true
	}
	return table
}()

func (l *leaves) addText(text string) {
	if text == "" || len(text)%4 != 0 {
		return
	}
	for index := range len(text) {
		if !isBase64Letter[text[index]] {
			return
		}
	}
	l.texts = append(l.texts, text)
}

// addJSON adds the strings in valid JSON, which is much faster than decoding it.
func (l *leaves) addJSON(rest []byte) {
	for start := bytes.IndexByte(rest, '"'); start >= 0; start = bytes.IndexByte(rest, '"') {
		end, hasEscape := start+1, false
		for ; end < len(rest) && rest[end] != '"'; end++ {
			if rest[end] == '\\' {
				end, hasEscape = end+1, true
			}
		}
		if end >= len(rest) {
			return
		}
		quoted := rest[start : end+1]
		rest = bytes.TrimLeft(rest[end+1:], " \t\r\n")
		switch {
		case len(rest) > 0 && rest[0] == ':':
		case !hasEscape:
			l.addText(string(quoted[1 : len(quoted)-1]))
		default:
			var text string
			if json.Unmarshal(quoted, &text) == nil {
				l.addText(text)
			}
		}
	}
}

// add does not enter a type that marshals itself, since that may write base64.
func (l *leaves) add(value reflect.Value) {
	if !value.IsValid() {
		return
	}
	switch kind, info := value.Kind(), infoOf(value.Type()); {
	case kind == reflect.Pointer && l.entered != nil:
		if target := value.Elem(); !l.entered[target] {
			l.entered[target] = true
			l.add(target)
		}
	case kind == reflect.Pointer, kind == reflect.Interface:
		l.add(value.Elem())
	case kind == reflect.String:
		l.addText(value.String())
	case info.writesJSON, info.writesText:
		if l.entered == nil && isScalar(kind) && value.CanInterface() { // An enum, or money.
			if written, err := marshalJSON(value.Interface()); err == nil {
				l.addJSON(written)
			}
		}
	case isByteSlice(value.Type()):
		l.data = append(l.data, value.Bytes())
	case kind == reflect.Map:
		for pair := value.MapRange(); pair.Next(); {
			l.add(pair.Value())
		}
	case kind == reflect.Struct:
		for _, field := range info.jsonFields {
			if part, err := value.FieldByIndexErr(field.index); err == nil {
				l.add(part)
			}
		}
	case kind == reflect.Slice, kind == reflect.Array:
		if item := value.Type().Elem(); item.PkgPath() == "" && isScalar(item.Kind()) && item.Kind() != reflect.String {
			return
		}
		for index := range value.Len() {
			l.add(value.Index(index))
		}
	}
}
