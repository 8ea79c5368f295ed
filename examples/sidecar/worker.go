// A worker that polls 20 feeds, each of them on one process.
//
//	datanode sidecar --keyspace feeds --regions 4 --work -- go run worker.go
package main

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"os"
)

// work runs one batch for the feeds whose hash lies in the region.
func work(response http.ResponseWriter, request *http.Request) {
	// Without a response, the sidecar would have to kill this process.
	defer func() {
		if cause := recover(); cause != nil {
			http.Error(response, fmt.Sprint(cause), http.StatusInternalServerError)
		}
	}()
	if token := request.Header.Get("metasrv-hook"); token == "" || token != os.Getenv("METASRV_HOOK_TOKEN") {
		http.NotFound(response, request)
		return
	}
	var call struct {
		Region, Epoch uint64
		Start, End    string
	}
	if err := json.NewDecoder(request.Body).Decode(&call); err != nil {
		panic(err)
	}
	load := 0
	for number := 0; number < 20; number++ {
		feed := fmt.Sprint("feed-", number)
		place := fmt.Sprintf("%.8x", sha256.Sum256([]byte(feed)))
		if call.Start <= place && (call.End == "" || place < call.End) {
			fmt.Printf("polled %s in region %d under epoch %d\n", feed, call.Region, call.Epoch)
			load++
		}
	}
	fmt.Fprintf(response, `{"again_ms": 1000, "load": %d}`, load)
}

func main() {
	http.HandleFunc("/metasrv/v1/work", work)
	http.HandleFunc("/metasrv/v1/close", func(http.ResponseWriter, *http.Request) {}) // It has no state to drop.
	log.Fatal(http.ListenAndServe("127.0.0.1:"+os.Getenv("PORT"), nil))
}
