// Cart is a shopping cart that merges concurrent changes. Usage: cart HOST:PORT.
package main

import (
	"context"
	"encoding/json/v2"
	"fmt"
	"log"
	"maps"
	"os"
	"slices"
	"strings"
	"uuid"

	kvorum "kvorum.internal/kvorum.git/client/go"
)

const key = "cart/ada"

// A Cart is an observed-remove set: each addition has a unique id, and a removal records the ids it saw.
type Cart struct {
	Added   map[string]string `json:"added"`
	Removed []string          `json:"removed"`
}

func (c *Cart) Add(item string) { c.Added[uuid.New().String()] = item }

func (c *Cart) Remove(item string) {
	for id, name := range c.Added {
		if name == item {
			c.Removed = append(c.Removed, id)
		}
	}
}

func (c *Cart) String() string {
	var items []string
	for id, name := range c.Added {
		if !slices.Contains(c.Removed, id) {
			items = append(items, name)
		}
	}
	slices.Sort(items)
	return strings.Join(slices.Compact(items), ", ")
}

// load reads all siblings and merges them. It also returns the read, which has the causal context.
func load(ctx context.Context, bucket *kvorum.Bucket) (*Cart, kvorum.ReadResult) {
	read, err := bucket.Get(ctx, key)
	check(err)
	cart := &Cart{Added: map[string]string{}}
	for _, value := range read.Values {
		var sibling Cart
		check(json.Unmarshal(value.Bytes, &sibling))
		maps.Copy(cart.Added, sibling.Added)
		cart.Removed = append(cart.Removed, sibling.Removed...)
	}
	slices.Sort(cart.Removed)
	cart.Removed = slices.Compact(cart.Removed)
	return cart, read
}

// save replaces the siblings of that read, and no others.
func save(ctx context.Context, bucket *kvorum.Bucket, cart *Cart, read kvorum.ReadResult) {
	value, err := json.Marshal(cart)
	check(err)
	_, err = bucket.Put(ctx, key, value, kvorum.Replacing(read.Context))
	check(err)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	ctx := context.Background()
	client, err := kvorum.Connect(ctx, kvorum.Config{Endpoints: os.Args[1:]})
	check(err)
	defer client.Close()
	bucket := client.Bucket("default")

	cart, read := load(ctx, bucket)
	cart.Add("bread")
	cart.Add("milk")
	save(ctx, bucket, cart, read)
	fmt.Println("cart:", cart)

	// Two devices read the same cart. Neither sees the other's change.
	phone, phoneRead := load(ctx, bucket)
	laptop, laptopRead := load(ctx, bucket)
	phone.Remove("milk")
	laptop.Add("eggs")
	save(ctx, bucket, phone, phoneRead)
	save(ctx, bucket, laptop, laptopRead)

	cart, read = load(ctx, bucket)
	fmt.Println("versions after concurrent writes:", len(read.Values))
	save(ctx, bucket, cart, read)
	fmt.Println("merged cart:", cart)

	_, read = load(ctx, bucket)
	fmt.Println("versions after the merge:", len(read.Values))
	_, err = bucket.Delete(ctx, key, kvorum.Replacing(read.Context))
	check(err)
}
