// This file writes the samples to a CSV file, and plots them as an SVG chart.

package main

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"time"

	"raft/compat/internal/cluster"
)

// The layout of the chart, in pixels.
const (
	left, top             = 60, 70
	plotWidth, plotHeight = 760, 110
	rowHeight             = plotHeight + 45
)

var colours = [cluster.Size]string{"#0072b2", "#e69f00", "#009e73"}

// save writes samples.csv and soak.svg.
func save(dir string, samples []sample, duration time.Duration) error {
	return errors.Join(
		os.WriteFile(filepath.Join(dir, "samples.csv"), table(samples), 0o644),
		os.WriteFile(filepath.Join(dir, "soak.svg"), picture(samples, duration), 0o644))
}

func table(samples []sample) []byte {
	out := bytes.NewBufferString("seconds,member")
	for _, r := range resources {
		fmt.Fprintf(out, ",%s (%s)", r.name, r.unit)
	}
	for _, s := range samples {
		for member := range cluster.Size {
			fmt.Fprintf(out, "\n%.0f,n%d", s.at.Seconds(), member+1)
			for kind := range resources {
				fmt.Fprintf(out, ",%.1f", s.values[kind][member])
			}
		}
	}
	return append(out.Bytes(), '\n')
}

func picture(samples []sample, duration time.Duration) []byte {
	out, height := &bytes.Buffer{}, top+len(resources)*rowHeight-10
	fmt.Fprintf(out, `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 %d %d" font-family="sans-serif" font-size="13">`,
		left+plotWidth+40, height)
	fmt.Fprintln(out, `<rect width="100%" height="100%" fill="white"/>`)
	for member, name := range []string{"n1, never restarted", "n2", "n3"} {
		fmt.Fprintf(out, `<text x="%d" y="28" fill="%s">━ %s</text>`, left+[]int{0, 170, 230}[member], colours[member], name)
	}
	fmt.Fprintf(out, `<text x="%d" y="28" text-anchor="end" fill="#666">grey: warm-up</text>`, left+plotWidth)
	for kind := range resources {
		fmt.Fprintf(out, `<g transform="translate(%d %d)">`, left, top+kind*rowHeight)
		plot(out, samples, kind, duration)
		fmt.Fprintln(out, "</g>")
	}
	for quarter := range 5 {
		fmt.Fprintf(out, `<text x="%d" y="%d" text-anchor="middle">%.3g min</text>`,
			left+quarter*plotWidth/4, height-15, duration.Minutes()*float64(quarter)/4)
	}
	fmt.Fprintln(out, "</svg>")
	return out.Bytes()
}

// plot draws the curves of one resource.
func plot(out io.Writer, samples []sample, kind int, duration time.Duration) {
	most := 10.0
	for _, s := range samples {
		for _, value := range s.values[kind] {
			most = max(most, 10*math.Ceil(value/10))
		}
	}
	x := func(at time.Duration) float64 { return plotWidth * min(at.Seconds()/duration.Seconds(), 1) }
	fmt.Fprintf(out, `<text y="-8" font-weight="bold">%s (%s)</text>`, resources[kind].name, resources[kind].unit)
	fmt.Fprintf(out, `<rect width="%.0f" height="%d" fill="#eee"/>`, x(warmUp(duration)), plotHeight)
	fmt.Fprintf(out, `<rect width="%d" height="%d" fill="none" stroke="#999"/>`, plotWidth, plotHeight)
	fmt.Fprintf(out, `<g text-anchor="end"><text x="-6" y="10">%.0f</text><text x="-6" y="%d">0</text></g>`, most, plotHeight)
	// Draw the first member last, so that its curve is on top. It matters most, because it is never
	// restarted.
	for member := cluster.Size - 1; member >= 0; member-- {
		fmt.Fprintf(out, "\n"+`<polyline fill="none" stroke="%s" points="`, colours[member])
		for _, s := range samples {
			fmt.Fprintf(out, "%.1f,%.1f ", x(s.at), plotHeight*(1-s.values[kind][member]/most))
		}
		fmt.Fprint(out, `"/>`)
	}
}
