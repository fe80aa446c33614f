// Command etcdutl has `snapshot` and `migrate` of etcd's tool of that name, which can't be imported
// as a whole.
package main

import (
	"os"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/etcdutl/v3/etcdutl"
)

func main() {
	root := &cobra.Command{Use: "etcdutl"}
	root.PersistentFlags().StringVarP(&etcdutl.OutputFormat, "write-out", "w", "simple", "the output's format")
	root.AddCommand(etcdutl.NewSnapshotCommand(), etcdutl.NewMigrateCommand())
	if root.Execute() != nil {
		os.Exit(1)
	}
}
