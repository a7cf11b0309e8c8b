// Registers the service "go" with the official client, and checks what each call returns.
// Usage: CONSUL_HTTP_ADDR=... client PORT
package main

import (
	"fmt"
	"log"
	"os"
	"reflect"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/consul/api"
)

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func value[T any](result T, err error) T {
	check(err)
	return result
}

func result[T any](result T, _ *api.QueryMeta, err error) T {
	return value(result, err)
}

func expect(got, wanted any) {
	if !reflect.DeepEqual(got, wanted) {
		log.Panicf("got %v, wanted %v", got, wanted)
	}
}

// Follows the service with blocking queries until its instance has the status.
func waitFor(client *api.Client, status string) *api.ServiceEntry {
	options := &api.QueryOptions{}
	for {
		entries, meta, err := client.Health().Service("go", "b=1", false, options)
		check(err)
		if len(entries) == 1 && entries[0].Checks.AggregatedStatus() == status {
			return entries[0]
		}
		options.WaitIndex = meta.LastIndex
	}
}

func main() {
	client := value(api.NewClient(api.DefaultConfig()))
	agent, catalog, tags := client.Agent(), client.Catalog(), []string{"b=1", "a"}
	port := value(strconv.Atoi(os.Args[1]))
	check(agent.ServiceRegister(&api.AgentServiceRegistration{
		ID: "go-1", Name: "go", Port: port, Tags: tags, Meta: map[string]string{"team": "red"},
		Check: &api.AgentServiceCheck{TTL: "10m"},
	}))
	waitFor(client, api.HealthCritical)
	check(agent.UpdateTTL("service:go-1", "fine", api.HealthPassing))
	waitFor(client, api.HealthPassing)
	check(agent.EnableServiceMaintenance("go-1", "upgrade"))
	waitFor(client, api.HealthMaint)
	check(agent.DisableServiceMaintenance("go-1"))
	entry := waitFor(client, api.HealthPassing)

	expect(entry.Service.Tags, tags)
	expect(value(agent.Services())["go-1"].Port, port)
	expect(result(agent.Service("go-1", nil)).Service, "go")
	expect(value(agent.Checks())["service:go-1"].Output, "fine")
	expect(value(agent.NodeName()), entry.Node.Node)
	expect(value(catalog.Datacenters())[0], "eu")
	expect(value(client.Status().Leader()) != "", true)
	expect(result(catalog.Services(nil))["go"], tags)
	expect(result(catalog.Service("go", "", nil))[0].ServiceMeta["team"], "red")
	expect(result(catalog.Node(entry.Node.Node, nil)).Services["go-1"].Service, "go")
	isOwn := func(node *api.Node) bool { return node.Node == entry.Node.Node }
	expect(slices.ContainsFunc(result(catalog.Nodes(nil)), isOwn), true)
	expect(result(client.Health().Checks("go", nil))[0].ServiceID, "go-1")
	filter := &api.QueryOptions{Filter: `Service.Meta.team == "blue"`}
	expect(len(result(client.Health().Service("go", "", false, filter))), 0)
	_, _, err := client.KV().Get("key", nil)
	expect(err != nil && strings.Contains(err.Error(), "501"), true)
	fmt.Printf("%s:%d\n", entry.Service.Address, entry.Service.Port)
}
