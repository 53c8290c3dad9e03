// Watches one key with many clients of etcd's Go library, which share the passwords of a few users.
//
// The arguments are the addresses of the nodes. It prints each value once all clients have seen it, and fails as soon as a watch ends.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"time"

	"go.etcd.io/etcd/clientv3"
)

func logIn(user string) *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{
		Endpoints:   flag.Args()[:1],
		Username:    user,
		Password:    "password-of-" + user,
		DialTimeout: 2 * time.Minute,
	})
	if err != nil {
		log.Fatalf("failed to log in: %v", err)
	}
	return client
}

func watch(client *clientv3.Client, seen chan<- string) {
	var last error
	for response := range client.Watch(context.Background(), "fleet", clientv3.WithRev(1)) {
		last = response.Err()
		// The watch stays on the first node for as long as that node lives.
		client.SetEndpoints(flag.Args()...)
		for _, event := range response.Events {
			seen <- string(event.Kv.Value)
		}
	}
	log.Fatalf("a watch has ended: %v", last)
}

func main() {
	clients := flag.Int("clients", 1, "the number of clients")
	users := flag.Int("users", 1, "the number of users, which are named user0, user1 and so on")
	flag.Parse()
	seen := make(chan string, *clients)
	// Only the failover is meant to cause a burst of logins.
	starting := make(chan struct{}, 100)
	for number := 0; number < *clients; number++ {
		go func(user string) {
			starting <- struct{}{}
			client := logIn(user)
			<-starting
			watch(client, seen)
		}(fmt.Sprintf("user%d", number%*users))
	}
	counts := map[string]int{}
	for value := range seen {
		if counts[value]++; counts[value] == *clients {
			fmt.Printf("all clients have seen %q\n", value)
		}
	}
}
