package main

import (
	"embed"
	"fmt"
	"io/fs"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

//go:embed cases
var cases embed.FS

// A script is a file in cases/. compat/README.md describes the format.
type script struct {
	name  string
	lines []line
}

// A line is a line of a script, with the indented settings below it. A line or setting applies only
// to the runs whose names match its pattern.
type line struct {
	place, text string
	runs        *regexp.Regexp
	settings    []line
}

// A step is a script line with the settings that apply to one particular run.
type step struct {
	place, line string
	// The step runs concurrently with the following steps, until the next "wait".
	background bool
	// Alternating header names and values.
	headers []string
	// Fields whose values are not compared.
	masked []string
	// Number of responses to read from a stream.
	responses int
	// The responses may arrive in any order.
	unordered bool
	// The call is repeated while its response contains this text.
	while string
	// The reason for an expected difference, and a text that Raftwright's response must contain.
	differs, raft string
}

var linePattern = regexp.MustCompile(`^( *)(?:\[(\S+)\] )?(.*)$`)

func readScripts() (scripts []script, err error) {
	err = fs.WalkDir(cases, "cases", func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		script, err := readScript(path)
		scripts = append(scripts, script)
		return err
	})
	return scripts, err
}

func readScript(path string) (script, error) {
	script := script{name: strings.TrimSuffix(strings.TrimPrefix(path, "cases/"), ".txt")}
	content, err := cases.ReadFile(path)
	if err != nil {
		return script, err
	}
	for number, text := range strings.Split(string(content), "\n") {
		if text == "" || strings.HasPrefix(text, "#") {
			continue
		}
		parts := linePattern.FindStringSubmatch(text)
		line := line{place: fmt.Sprintf("%s:%d", path, number+1), text: parts[3]}
		if line.runs, err = regexp.Compile(parts[2]); err != nil {
			return script, fmt.Errorf("%s: %w", line.place, err)
		}
		if parts[1] == "" {
			script.lines = append(script.lines, line)
			continue
		}
		if len(script.lines) == 0 || !new(step).set(line.text) {
			return script, fmt.Errorf("%s: this is no setting of a step", line.place)
		}
		last := &script.lines[len(script.lines)-1]
		last.settings = append(last.settings, line)
	}
	return script, nil
}

// stepsOf returns the steps for the named run, or nil if the script does not apply to that run.
func (s script) stepsOf(run string) (steps []step) {
	var forAll []line
	for _, line := range s.lines {
		switch applies := line.runs.MatchString(run); {
		case line.text == "only" && !applies:
			return nil
		case line.text == "only" || !applies:
		case line.text == "from here on":
			forAll = line.settings
		default:
			step := step{place: line.place, responses: 1}
			step.line, step.background = strings.CutPrefix(line.text, "& ")
			for _, setting := range slices.Concat(forAll, line.settings) {
				if setting.runs.MatchString(run) {
					step.set(setting.text)
				}
			}
			steps = append(steps, step)
		}
	}
	return steps
}

// set applies a setting, and returns false if it is not valid.
func (s *step) set(setting string) bool {
	name, value, _ := strings.Cut(setting, ": ")
	switch name {
	case "differs":
		s.differs = value
	case "raft":
		s.raft = value
	case "while":
		s.while = value
	case "mask":
		s.masked = append(s.masked, strings.Fields(value)...)
	case "header":
		s.headers = append(s.headers, strings.SplitN(value, " ", 2)...)
		return strings.Contains(value, " ")
	case "responses":
		s.responses, _ = strconv.Atoi(value)
		return s.responses > 0
	case "order":
		s.unordered = value == "any"
		return s.unordered
	default:
		return false
	}
	return value != ""
}

// judge compares etcd's response (theirs) with Raftwright's (ours). It returns a description of the
// problem, or "" if there is none.
func (s step) judge(theirs, ours string) string {
	switch {
	case !strings.Contains(ours, s.raft):
		return "raft must answer: " + s.raft
	case s.differs == "" && theirs != ours:
		return "the answers differ"
	case s.differs != "" && theirs == ours:
		return "the answers agree, but a difference is listed"
	case s.differs != "" && s.raft == "":
		return `a difference needs the setting "raft"`
	}
	return ""
}
