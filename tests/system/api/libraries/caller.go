// See test_libraries.py.
package main

import (
	"bufio"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func show(method, path, body string, conditions ...string) {
	request := must(http.NewRequest(method, os.Args[1]+path, strings.NewReader(body)))
	request.Header["If-None-Match"] = conditions
	reply := must(http.DefaultClient.Do(request))
	fmt.Println(reply.StatusCode, string(must(io.ReadAll(reply.Body))))
}

func main() {
	watch := bufio.NewScanner(must(http.Get(os.Args[1] + "/v1/watch?key=k")).Body)
	show("PUT", "/v1/kv/k?forward=1", os.Args[2])
	show("GET", "/v1/kv/k", "")
	show("PUT", "/v1/kv/k?forward=1", os.Args[2], "*")
	for watch.Scan() && !strings.HasPrefix(watch.Text(), "data:") {
	}
	fmt.Println(watch.Text())
	show("PUT", "/v1/kv/k", os.Args[2])
}
