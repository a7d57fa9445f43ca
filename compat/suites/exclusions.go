// Package suites lists the third-party tests that are excluded from the checks.
package suites

import (
	_ "embed"
	"regexp"
	"strings"
)

//go:embed exclusions.md
var document string

// Exclusions returns the tests that a check excludes. It reads them from the first column of the
// tables in the check's section of exclusions.md, so that every exclusion has a documented reason.
func Exclusions(check string) (names []string) {
	_, section, _ := strings.Cut(document, "\n## "+check+"\n")
	section, _, _ = strings.Cut(section, "\n## ")
	for _, cell := range regexp.MustCompile(`(?m)^\|[^|]*`).FindAllString(section, -1) {
		for _, name := range regexp.MustCompile("`([^`]+)`").FindAllStringSubmatch(cell, -1) {
			names = append(names, name[1])
		}
	}
	return names
}
