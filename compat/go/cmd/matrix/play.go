package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
)

// A player runs the steps of a script on one cluster.
type player struct {
	cluster  *cluster
	protocol string
	// The member that receives the calls, the credentials that are sent with them, and the client
	// that sends them.
	member             int
	certificate, token string
	client             client
	// The most recently opened stream, from which the step "more" reads.
	stream     stream
	background sync.WaitGroup
}

// play runs a script on a new cluster, and returns the response to each step. The response is empty
// for steps that are not calls.
func play(site *site, kind kind, run run) ([]string, error) {
	cluster, err := startCluster(site, kind, run)
	defer cluster.stop()
	if err != nil {
		return nil, fmt.Errorf("%s does not start: %w", kind, err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	p := &player{cluster: cluster, protocol: run.protocol, member: cluster.leader, certificate: "client"}
	if err := p.connect(ctx); err != nil {
		return nil, err
	}
	if run.access == password {
		if err := p.requirePasswords(ctx); err != nil {
			return nil, fmt.Errorf("%s: %w", kind, err)
		}
	}
	answers := make([]string, len(run.steps))
	defer p.background.Wait()
	for at, step := range run.steps {
		if err := p.do(ctx, step, &answers[at]); err != nil {
			return answers[:at], fmt.Errorf("%s: %s: %w", step.place, kind, err)
		}
	}
	return answers, nil
}

func (p *player) do(ctx context.Context, step step, answer *string) error {
	word, rest, _ := strings.Cut(step.line, " ")
	switch {
	case step.while != "":
		return waitFor("another answer", func() error {
			if err := p.call(ctx, step, answer); err != nil || !strings.Contains(*answer, step.while) {
				return err
			}
			return fmt.Errorf("the answer is %.300s", *answer)
		})
	case strings.Contains(word, "/"):
		return p.call(ctx, step, answer)
	case step.line == "more" && p.stream != nil:
		*answer = receive(p.stream, step)
	case step.line == "wait":
		p.background.Wait()
	case word == "as":
		return p.logIn(ctx, rest)
	case word == "token":
		p.token = rest
	case word == "certificate":
		p.certificate = rest
		return p.connect(ctx)
	case step.line == "at a follower":
		p.member = p.cluster.followers()[0]
		return p.connect(ctx)
	case step.line == "kill the followers":
		return p.cluster.signalFollowers(syscall.SIGKILL)
	case step.line == "pause the followers":
		return p.cluster.signalFollowers(syscall.SIGSTOP)
	case step.line == "resume the followers":
		return p.cluster.signalFollowers(syscall.SIGCONT)
	case word == "until":
		return p.repeat(ctx, rest)
	default:
		return errors.New("unknown step")
	}
	return nil
}

func (p *player) connect(ctx context.Context) (err error) {
	p.client, err = p.cluster.connect(ctx, p.protocol, p.member, p.certificate)
	return err
}

func (p *player) call(ctx context.Context, step step, answer *string) error {
	call, err := p.prepare(step.line)
	if err != nil {
		return err
	}
	call.headers = step.headers
	if client := p.client; step.background {
		p.background.Go(func() { *answer = receive(client.send(ctx, call), step) })
	} else {
		stream := client.send(ctx, call)
		if call.isStream() {
			p.stream = stream
		}
		*answer = receive(stream, step)
	}
	return nil
}

func (p *player) prepare(line string) (call, error) {
	call, err := parseCall(p.cluster.names.Replace(line))
	call.token = p.token
	return call, err
}

// ask makes a call that must succeed.
func (p *player) ask(ctx context.Context, line string) (string, error) {
	call, err := p.prepare(line)
	if err != nil {
		return "", err
	}
	response, err := p.client.send(ctx, call)()
	if err != nil {
		return "", fmt.Errorf("%.100s: %w", line, err)
	}
	return response, nil
}

// repeat retries a call until its response or error matches a regular expression. The line has the
// form `PATTERN: CALL`.
func (p *player) repeat(ctx context.Context, line string) error {
	text, line, _ := strings.Cut(line, ": ")
	pattern, err := regexp.Compile(text)
	if err != nil {
		return err
	}
	count := 0
	return waitFor(text, func() error {
		count++
		answer, err := p.ask(ctx, strings.ReplaceAll(line, "{count}", strconv.Itoa(count)))
		if answer = fmt.Sprint(answer, err); !pattern.MatchString(answer) {
			return fmt.Errorf("the answer is %.300s", answer)
		}
		return nil
	})
}

func (p *player) logIn(ctx context.Context, user string) error {
	p.token = ""
	answer, err := p.ask(ctx, fmt.Sprintf(`Auth/Authenticate {"name":%q,"password":"pw"}`, user))
	if err != nil {
		return err
	}
	var response struct{ Token string }
	err = json.Unmarshal([]byte(answer), &response)
	p.token = response.Token
	return err
}

func (p *player) requirePasswords(ctx context.Context) error {
	for _, line := range []string{
		`Auth/UserAdd {"name":"root","password":"pw"}`,
		`Auth/UserGrantRole {"user":"root","role":"root"}`,
		`Auth/AuthEnable {}`,
	} {
		if _, err := p.ask(ctx, line); err != nil {
			return err
		}
	}
	return p.logIn(ctx, "root")
}

// brokenConnection matches the errors that follow a failed TLS handshake. They are treated as
// equal, because the error depends on what the client is doing when the server's alert arrives: in
// TLS 1.3, the client completes its handshake before the server has checked its certificate.
var brokenConnection = regexp.MustCompile(
	`.*(remote error: tls|broken pipe|connection reset|closed network connection|http2: client conn ).*`)

// receive reads a step's responses up to the first error, and masks the values that vary between
// clusters.
func receive(next stream, step step) string {
	var answers []string
	for range step.responses {
		response, err := next()
		if err != nil {
			answers = append(answers, brokenConnection.ReplaceAllString(err.Error(), "the connection failed"))
			break
		}
		answers = append(answers, response)
	}
	if step.unordered {
		slices.Sort(answers)
	}
	return mask(strings.Join(answers, " "), step.masked)
}

// mask replaces the values of the given fields with a placeholder. It also masks the fields that
// always differ between clusters. A field that only one server omits still counts as a difference.
func mask(answer string, fields []string) string {
	fields = slices.Concat(fields, []string{"cluster_id", "member_id", "raft_term", "token"})
	values := regexp.MustCompile(`("(?:` + strings.Join(fields, "|") + `)":)("[^"]*"|\d+|\[[^\[\]]*\])`)
	return values.ReplaceAllString(answer, "${1}_")
}

var repetition = regexp.MustCompile(`<(\d+)\*([^<>]*)>`)

// expand replaces each <N*TEXT> with N repetitions of TEXT.
func expand(line string) string {
	return repetition.ReplaceAllStringFunc(line, func(found string) string {
		parts := repetition.FindStringSubmatch(found)
		count, _ := strconv.Atoi(parts[1])
		return strings.Repeat(parts[2], count)
	})
}
