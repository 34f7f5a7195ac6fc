package cronoq

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"testing"
	"time"
)

func TestOptions_WinOverTheEnvironment(t *testing.T) {
	for _, each := range []struct{ variable, token, option, endpoint, expectedToken string }{
		{"127.0.0.1:1", "secret\n", "", "127.0.0.1:1", "secret"},
		{"127.0.0.1:1", "secret", "127.0.0.1:2", "127.0.0.1:2", "127.0.0.1:2"},
		{"", "", "", defaultEndpoint, ""},
	} {
		t.Setenv("CRONOQ_ENDPOINT", each.variable)
		t.Setenv("CRONOQ_TOKEN", each.token)
		_, client, _ := ClientOptions{Endpoint: each.option, Token: each.option}.filled()
		_, worker, _ := WorkerOptions{Endpoint: each.option, Token: each.option}.filled()
		for _, got := range []connectOptions{client, worker} {
			if got.endpoint != must(parseConfigured(each.endpoint, false)) || got.token != each.expectedToken {
				t.Errorf("%+v: got %v, %q", each, got.endpoint, got.token)
			}
		}
	}
}

func TestWorker_AnswersProbesAndPutsItsSchedules(t *testing.T) {
	endpoint, ctx := StartServer(t), within(t)
	client := must(NewClient(ClientOptions{Endpoint: endpoint}))
	defer client.Close()
	taken := must(net.Listen("tcp", "127.0.0.1:0"))
	options := WorkerOptions{Endpoint: endpoint, HealthAddr: taken.Addr().String(), Logger: slog.New(slog.DiscardHandler)}
	declaring := func(schedule ScheduleSpec, defaults TaskOptions) *Worker {
		worker := must(NewWorker(options))
		NewKind[int, int]("report", defaults).HandleScheduled(worker, schedule, 1,
			func(context.Context, int) (int, error) { return 0, nil })
		return worker
	}
	probe := func(path string) int {
		response, err := http.Get("http://" + options.HealthAddr + path)
		if err != nil {
			return 0
		}
		response.Body.Close()
		return response.StatusCode
	}
	report := ScheduleRef{Name: "report"}
	deploy := func(worker *Worker) ScheduleDetail {
		if err := errors.Join(worker.Start(), worker.WaitReady(ctx)); err != nil {
			t.Fatal(err)
		}
		if got := [3]int{probe("/healthz"), probe("/readyz"), probe("/")}; got != [3]int{200, 200, 404} {
			t.Errorf("got %v", got)
		}
		if worker.Stop(ctx); probe("/healthz") != 0 {
			t.Error("a stopped worker answers")
		}
		return must(client.Schedule(ctx, report))
	}

	worker := declaring(ScheduleSpec{Every: time.Hour}, TaskOptions{Timeout: new(time.Minute)})
	if worker.Start() == nil {
		t.Fatal("started although its port is taken")
	}
	taken.Close()
	if first, again := deploy(worker), deploy(worker); !first.Schedule.NextAt.Equal(again.Schedule.NextAt) {
		t.Errorf("a restart moved the next occurrence from %v to %v", first.Schedule.NextAt, again.Schedule.NextAt)
	}
	if err := client.PauseSchedule(ctx, report); err != nil {
		t.Fatal(err)
	}
	got := deploy(declaring(ScheduleSpec{Cron: "@daily"}, TaskOptions{})).Spec
	if got.Cron != "@daily" || got.Every != 0 || got.Template.Timeout != nil || !got.Paused {
		t.Errorf("got %+v", got)
	}
	chained := declaring(ScheduleSpec{Cron: "@daily", Overlap: OverlapQueueOnSuccess}, TaskOptions{})
	spec := deploy(chained).Spec
	must(client.Cancel(ctx, ByID(must(client.TriggerSchedule(ctx, report)))))
	if !deploy(chained).ChainBroken {
		t.Error("a restart resumed a stopped schedule")
	}
	if err := client.PutSchedule(ctx, spec); err != nil || must(client.Schedule(ctx, report)).ChainBroken {
		t.Errorf("a put did not resume it: %v", err)
	}
	err := declaring(ScheduleSpec{Cron: "often"}, TaskOptions{}).Run(ctx)
	if !errors.Is(err, ErrGaveUp) || !errors.Is(err, ErrCronInvalid) {
		t.Errorf("got %v", err)
	}
}

func TestWorker_LeavesAWarningOnAScheduleThatItNoLongerDeclares(t *testing.T) {
	endpoint, ctx := StartServer(t), within(t)
	client := must(NewClient(ClientOptions{Endpoint: endpoint}))
	defer client.Close()
	for _, name := range []string{"old", "new"} {
		worker := must(NewWorker(WorkerOptions{Endpoint: endpoint, Logger: slog.New(slog.DiscardHandler)}))
		NewKind[int, int]("report", TaskOptions{}).HandleScheduled(worker, ScheduleSpec{Name: name, Cron: "@yearly"}, 1,
			func(context.Context, int) (int, error) { return 0, nil })
		if err := errors.Join(worker.Start(), worker.WaitReady(ctx)); err != nil {
			t.Fatal(err)
		}
		for _, other := range must(client.Schedules(ctx)).Items {
			warnings := must(client.Schedule(ctx, ScheduleRef{Name: other.Name})).Warnings
			if (len(warnings) > 0) != (other.Name != name) {
				t.Errorf("%s beside %s: got %v", other.Name, name, warnings)
			}
		}
		worker.Stop(ctx)
	}
}
