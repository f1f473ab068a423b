// Command report turns the output of go test -json into that of plain go test. It also shows progress while nothing
// finishes, and ends with the skipped tests, the failed ones and a count. Other input is passed through.
package main

import (
	"bufio"
	"fmt"
	"io"
	"os"
	"time"
)

const progressInterval = 10 * time.Second

func main() {
	lines := make(chan string)
	go readLines(os.Stdin, lines)
	r := newReport(os.Stdout)
	began := time.Now()
	ticks := time.Tick(progressInterval)
	for {
		select {
		case <-ticks:
			r.printProgress(time.Since(began))
		case line, ok := <-lines:
			if !ok {
				os.Exit(r.finish(time.Since(began)))
			}
			r.add(line)
		}
	}
}

func readLines(input io.Reader, lines chan<- string) {
	defer close(lines)
	scanner := bufio.NewScanner(input)
	scanner.Buffer(nil, 64<<20)
	for scanner.Scan() {
		lines <- scanner.Text()
	}
	if err := scanner.Err(); err != nil {
		lines <- fmt.Sprint(failedStep, "reading the results: ", err)
	}
}
