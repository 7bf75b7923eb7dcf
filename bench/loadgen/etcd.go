//go:build etcd

package main

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
)

func init() { dialers["etcd"] = dialEtcd }

// etcdConnection is one gRPC connection; each operation in flight is a goroutine, as in etcd's own
// benchmark tool.
type etcdConnection struct {
	client *clientv3.Client
	lease  clientv3.LeaseID
}

func dialEtcd(endpoint string, load *workload) (connection, error) {
	client, err := clientv3.New(clientv3.Config{
		Endpoints:   []string{endpoint},
		DialTimeout: 5 * time.Second,
	})
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	if _, err = client.Get(ctx, "dial"); err != nil {
		return nil, err
	}
	if load.kind != "queue" {
		return &etcdConnection{client: client}, nil
	}
	lease, err := client.Grant(ctx, 600)
	if err != nil {
		return nil, err
	}
	return &etcdConnection{client, lease.ID}, nil
}

func (c *etcdConnection) close() { c.client.Close() }

func (c *etcdConnection) run(load *workload, seed int64, result *recorder) {
	runBlocking(load, seed, result, c.do)
}

// do does one operation, and returns "" or the error.
func (c *etcdConnection) do(load *workload, from *source, key string) string {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	var err error
	switch {
	case from.reads():
		var answer *clientv3.GetResponse
		if answer, err = c.client.Get(ctx, key); err == nil && len(answer.Kvs) != 1 {
			return "no row for " + key
		}
	case load.kind == "transfer":
		err = c.transfer(ctx, load, from)
	case load.kind == "queue":
		err = c.oneJob(ctx, load, from)
	case load.kind == "bulk":
		operations := make([]clientv3.Op, 0, load.batch)
		for _, row := range from.rows() {
			operations = append(operations, clientv3.OpPut(row, string(from.value)))
		}
		_, err = c.client.Txn(ctx).Then(operations...).Commit()
	default:
		_, err = c.client.Put(ctx, key, string(from.value))
	}
	if err != nil {
		return err.Error()
	}
	return ""
}

// transfer moves 1 between two accounts, with the STM's default isolation.
func (c *etcdConnection) transfer(ctx context.Context, load *workload, from *source) error {
	first := from.random.Intn(load.keys)
	second := (first + 1 + from.random.Intn(load.keys-1)) % load.keys
	_, err := concurrency.NewSTM(c.client, func(tx concurrency.STM) error {
		for account, amount := range map[int]int{first: -1, second: 1} {
			balance, _ := strconv.Atoi(tx.Get(keyName(account))) // 0 if absent
			tx.Put(keyName(account), strconv.Itoa(balance+amount))
		}
		return nil
	}, concurrency.WithAbortContext(ctx))
	return err
}

// oneJob adds a job, claims one of the oldest, and finishes that. All claims share one lease, and
// nothing looks for the jobs of dead workers. Each run has its own keys, so it meets no older tombstones.
func (c *etcdConnection) oneJob(ctx context.Context, load *workload, from *source) error {
	waiting := fmt.Sprintf("waiting/%x/", c.lease)
	name := fmt.Sprintf("%s%d-%d", waiting, time.Now().UnixNano(), from.random.Int63())
	if _, err := c.client.Put(ctx, name, string(from.value)); err != nil {
		return err
	}
	for {
		head, err := c.client.Get(ctx, waiting, clientv3.WithPrefix(), clientv3.WithLimit(int64(load.outstanding)))
		if err != nil {
			return err
		}
		if len(head.Kvs) == 0 {
			return fmt.Errorf("the queue is empty")
		}
		job := head.Kvs[from.random.Intn(len(head.Kvs))] // or all workers would collide on the first
		key := string(job.Key)
		claim, err := c.client.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(key), "=", job.ModRevision)).Then(
			clientv3.OpDelete(key),
			clientv3.OpPut("taken/"+key, string(job.Value)),
			clientv3.OpPut("leases/"+key, "", clientv3.WithLease(c.lease)),
		).Commit()
		if err != nil {
			return err
		}
		if claim.Succeeded {
			held := clientv3.Compare(clientv3.ModRevision("leases/"+key), "=", claim.Header.Revision)
			_, err = c.client.Txn(ctx).If(held).Then(
				clientv3.OpDelete("taken/"+key), clientv3.OpDelete("leases/"+key),
			).Commit()
			return err
		}
	}
}
