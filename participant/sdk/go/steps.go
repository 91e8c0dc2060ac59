package synod

import (
	"context"
	"encoding/json"
	"fmt"
	"time"
)

// The agent may wait for a concurrent request to the same step.
const barrierTimeout = 20 * time.Second

// Phase is a phase of a step.
type Phase string

// The phases of a step.
const (
	Try     Phase = "try"
	Confirm Phase = "confirm"
	Cancel  Phase = "cancel"
)

// StepInfo identifies a try, confirm or cancel to its provider.
type StepInfo struct {
	// ID is the same in all three phases.
	ID string
	// IdempotencyKey differs between the phases, and is the same in every delivery of one.
	IdempotencyKey string
	// Headers has the trace context of the transaction.
	Headers map[string]string
}

// Step is an operation that cannot be prepared. Exactly one of Confirm and Cancel follows a Try, at least once, in a
// process that has called [Client.StartWorkers]. Both must be idempotent, and are retried without limit. The input and
// output are stored as JSON, so Try too gets only the exported fields. All three run [Outside] the transaction.
type Step[Input, Output any] struct {
	Name string
	Try  func(ctx context.Context, step StepInfo, input Input) (Output, error)
	// Confirm runs after the commit. A saga step has none.
	Confirm func(ctx context.Context, step StepInfo, input Input, output Output) error
	// Cancel must also succeed if the try had no effect.
	Cancel func(ctx context.Context, step StepInfo, input Input) error
	// Database and Concurrency are as for a [Consumer].
	Database    string
	Concurrency int
	// Timeout is how long Confirm or Cancel may run before it is repeated. It defaults to 45 s.
	Timeout time.Duration
}

type stepJob struct {
	ID, Key, Input, Output string
	Phase                  Phase
	Headers                map[string]string
}

// RegisterStep registers a step, and returns the function that runs its try in the context's transaction. If that fails,
// the transaction cannot commit. RegisterStep panics if the name is taken, or if Try or Cancel is nil.
func RegisterStep[Input, Output any](c *Client, step Step[Input, Output]) func(context.Context, Input) (Output, error) {
	if step.Try == nil || step.Cancel == nil {
		panic(fmt.Sprintf("synod: the step %q needs Try and Cancel", step.Name))
	}
	c.subscribe(subscription{
		kind:        "step",
		name:        step.Name,
		database:    step.Database,
		concurrency: step.Concurrency,
		timeout:     step.Timeout,
		handle:      step.finish,
	})
	return func(ctx context.Context, input Input) (Output, error) {
		output, err := step.try(ctx, c, input)
		if err != nil {
			Fail(ctx, err)
		}
		return output, err
	}
}

func (step Step[Input, Output]) try(ctx context.Context, c *Client, input Input) (output Output, err error) {
	s, err := transactionOf(ctx)
	if err != nil {
		return output, err
	}
	encoded, err := encode(&input)
	if err != nil {
		return output, err
	}
	ctx = cancelWith(ctx, s.ctx)
	s.ranStep.Store(true)
	intent, err := s.request(ctx, withDatabase(step.Database, request{"op": "try", "step": step.Name, "input": encoded}))
	if err != nil {
		return output, err
	}
	tried := request{"op": "tried", "id": intent.ID}
	s.record(&effect{kind: stepEffect, name: intent.ID})
	err = runMarked(nil, func() (err error) {
		output, err = step.Try(Outside(ctx), StepInfo{intent.ID, intent.Key, c.traceHeaders(ctx)}, input)
		return err
	})
	if err == nil && step.Confirm != nil {
		tried["output"], err = encode(&output)
	}
	if err != nil {
		s.request(s.ctx, request{"op": "tried", "id": intent.ID, "error": s.describe(err)})
		return output, err
	}
	_, err = s.request(s.ctx, tried)
	return output, err
}

func (step Step[Input, Output]) finish(ctx context.Context, r reply) error {
	var input Input
	var output Output
	job := r.Step
	ctx = Outside(withoutScope(ctx))
	info := StepInfo{job.ID, job.Key, job.Headers}
	if err := json.Unmarshal([]byte(job.Input), &input); err != nil {
		return err
	} else if job.Phase == Cancel {
		return step.Cancel(ctx, info, input)
	} else if step.Confirm == nil {
		return fmt.Errorf("this version of the step %q has no confirm", step.Name)
	} else if err := json.Unmarshal([]byte(job.Output), &output); err != nil {
		return err
	}
	return step.Confirm(ctx, info, input, output)
}

// BarrierRequest is a request to a service that provides a step.
type BarrierRequest struct {
	// ID is the step's, from its caller.
	ID    string
	Phase Phase
	// Input is everything else that the handler takes from the request. A duplicate must have the same JSON.
	Input any
	// Database is the name of the database at the agent, if it has several.
	Database string
	// Timeout is how long the handler may run. It defaults to 20 s.
	Timeout time.Duration
}

// Barrier handles a step's request as its provider: at most once, and only in a legal order. handle must enlist its
// database. A duplicate of a try gets the first result, and the other phases return the zero value. A cancel without a try
// succeeds without handle. A late try gets an [Error] with a Reason. After [ErrInDoubt] it may have run,
// and is safe to repeat.
func Barrier[Output any](
	ctx context.Context, c *Client, req BarrierRequest, handle func(ctx context.Context) (Output, error),
) (output Output, err error) {
	if scopeOf(ctx) != nil {
		return output, Reject(ctx, "a barrier commits on its own, so it cannot run in a scope; use a step's try or synod.Outside")
	}
	if err := checkCarrier(ctx); err != nil {
		return output, err
	}
	if err := checkBeginning(ctx); err != nil {
		return output, err
	}
	input, err := json.Marshal(req.Input)
	if err != nil {
		return output, err
	}
	opening := request{"op": "barrier", "id": req.ID, "phase": req.Phase, "input": string(input)}
	ch, r, err := c.open(ctx, withTimeout(req.Timeout, withDatabase(req.Database, opening)), barrierTimeout)
	if err != nil {
		return output, err
	} else if r.Output != nil {
		c.release(ch)
	} else {
		s := c.newScope(ctx, barrierScope, ch, r)
		r, err = s.run(func(ctx context.Context) error {
			result, err := handle(ctx)
			if err != nil || req.Phase != Try {
				return err
			}
			return setOutput(s, result)
		})
	}
	if err == nil && r.Output != nil {
		err = json.Unmarshal([]byte(*r.Output), &output)
	}
	return output, err
}

func setOutput[Output any](s *scope, output Output) error {
	s.enlisting.Lock()
	defer s.enlisting.Unlock()
	encoded, err := encode(&output)
	if err != nil || s.branches == nil {
		return err
	}
	r, err := s.request(s.ctx, request{"op": "output", "output": encoded})
	s.branches[0].scripts.End = r.End
	return err
}

// encode also replaces the value with what a confirm or cancel will get, so that the loss of a field shows at once.
func encode[T any](value *T) (string, error) {
	data, err := json.Marshal(value)
	if err == nil {
		*value = *new(T)
		err = json.Unmarshal(data, value)
	}
	return string(data), err
}
