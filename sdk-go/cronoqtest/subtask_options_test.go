package cronoqtest_test

import (
	"cmp"
	"context"
	"encoding/json"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/cronoq/cronoq/sdk-go"
	"github.com/cronoq/cronoq/sdk-go/cronoqtest"
)

// specOfVector reads a spec of conformance/vectors/subtasks.json.
func specOfVector(t *testing.T, fields map[string]any) (spec cronoq.TaskSpec) {
	raw, _ := json.Marshal(goFields(fields))
	decoder := json.NewDecoder(strings.NewReader(string(raw)))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(&spec); err != nil {
		t.Fatal(err)
	}
	spec.Kind = cmp.Or(spec.Kind, "ship")
	return spec
}

// goFields gives a vector's fields the names and units of Go's structs.
func goFields(fields map[string]any) map[string]any {
	renamed := map[string]any{}
	for name, value := range fields {
		switch {
		case name == "retry":
			value = goFields(value.(map[string]any))
		case name == "supersede":
			value = map[any]cronoq.Supersede{"waiting": cronoq.SupersedeWaiting, "all": cronoq.SupersedeAll}[value]
		case strings.HasSuffix(name, "_s"):
			name, value = strings.TrimSuffix(name, "_s"), time.Duration(value.(float64)*1e9)
		case strings.HasSuffix(name, "_unix_ns"):
			nanoseconds, _ := json.Number(value.(string)).Int64()
			name = strings.NewReplacer("before_unix_ns", "before", "unix_ns", "at").Replace(name)
			value = time.Unix(0, nanoseconds)
		}
		renamed[strings.ReplaceAll(name, "_", "")] = value
	}
	return renamed
}

func TestRunTask_RefusesTheOptionsThatEveryServerRefuses(t *testing.T) {
	raw, err := os.ReadFile("../../conformance/vectors/subtasks.json")
	if err != nil {
		t.Fatal(err)
	}
	var file struct {
		Vectors []struct {
			Name, Refused string
			Spec          map[string]any
		}
	}
	if err := json.Unmarshal(raw, &file); err != nil || len(file.Vectors) < 50 {
		t.Fatalf("read %d vectors: %v", len(file.Vectors), err)
	}
	for _, vector := range file.Vectors {
		spec, want := specOfVector(t, vector.Spec), cronoq.Succeeded
		if vector.Refused != "" {
			want = cronoq.Failed
		}
		for _, call := range []string{"compensate", "first"} {
			run, err := cronoqtest.RunTask(t.Context(), func(ctx context.Context, _ struct{}) (int, error) {
				if call == "compensate" {
					return 0, cronoq.Compensate(ctx, "it", spec)
				}
				// A server also checks the subtask of a First that is decided without it.
				_, err := cronoq.First(ctx, "race", cronoq.Sleep(ctx, "now", 0), cronoq.Subtask[int](ctx, spec).Named("it"))
				return 0, err
			}, nil, cronoqtest.Script{})
			if err != nil || run.Status != want || !strings.Contains(run.Message, vector.Refused) {
				t.Errorf("%s, in %s: %s (%s): %v", vector.Name, call, run.Status, run.Message, err)
			}
		}
	}
}
