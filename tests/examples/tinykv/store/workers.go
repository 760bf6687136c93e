// Runs TinyKV's own region worker and log GC, but never at the same time as the peer.
//
// Most tasks wait for a later tick. Only RegionTaskApply can't, since ApplySnapshot blocks until it is
// done. A second goroutine runs that task while the peer is blocked.

package main

import (
	"regexp"
	"runtime"
	"sync/atomic"

	"github.com/pingcap-incubator/tinykv/kv/raftstore/runner"
	"github.com/pingcap-incubator/tinykv/kv/raftstore/snap"
	"github.com/pingcap-incubator/tinykv/kv/util/worker"
)

type workers struct {
	disk      *disk
	snapshots *snap.SnapManager

	// The peer sends the tasks of the log's GC to gcTasks, and all others to tasks.
	tasks, gcTasks chan worker.Task
	// The region worker's tasks that wait for a tick.
	delayed []worker.Task

	// It is 1 once the peer has finished its round.
	hasPeerReturned int32
	// Whether a snapshot was installed in the latest round.
	hasInstalled bool
}

// These two are tasks of our own.
type (
	endOfRound struct{}
	// hurry asks for the delayed tasks to run now. The channel is closed afterwards.
	hurry chan struct{}
)

func newWorkers(d *disk, snapshots *snap.SnapManager) *workers {
	// One Ready can apply the CompactLog commands of many ticks.
	return &workers{disk: d, snapshots: snapshots, tasks: make(chan worker.Task, 128), gcTasks: make(chan worker.Task, 4096)}
}

// collectLog runs the waiting tasks of the log's GC.
func (w *workers) collectLog() {
	for len(w.gcTasks) > 0 {
		w.disk.rewriteOnCommit()
		runner.NewRaftLogGCTaskHandler().Handle(<-w.gcTasks)
	}
}

// runRegionTasks runs the delayed tasks, such as the generation of a snapshot.
func (w *workers) runRegionTasks() {
	tasks := w.delayed
	w.delayed = nil
	for _, task := range tasks {
		runner.NewRegionTaskHandler(w.disk.engines, w.snapshots).Handle(task)
	}
}

// finishRegionTasks does the same during the peer's round.
func (w *workers) finishRegionTasks() {
	done := make(hurry)
	w.tasks <- done
	<-done
}

// standBy runs a round of the peer, while the second goroutine takes its tasks.
func (w *workers) standBy(round func()) {
	w.hasPeerReturned, w.hasInstalled = 0, false
	outcome := make(chan *mistake)
	go func() { outcome <- w.takeTasks() }()

	peerMistake := try(round)
	atomic.StoreInt32(&w.hasPeerReturned, 1)
	w.tasks <- endOfRound{}

	// A failed task makes the peer fail too, so it is the cause.
	if workerMistake := <-outcome; workerMistake != nil {
		panic(workerMistake)
	} else if peerMistake != nil {
		panic(peerMistake)
	}
}

// takeTasks is the second goroutine. It returns the first failure of a task, or nil.
func (w *workers) takeTasks() (first *mistake) {
	for {
		var broken *mistake
		switch task := (<-w.tasks).(type) {
		case endOfRound:
			return first
		case hurry:
			broken = try(w.runRegionTasks)
			close(task)
		case *runner.RegionTaskApply:
			broken = try(func() { w.install(*task) })
		case *runner.RegionTaskGen, *runner.RegionTaskDestroy:
			w.delayed = append(w.delayed, task)
		}

		if first == nil {
			first = broken
		}
	}
}

// install runs a RegionTaskApply, after the tasks that came before it.
func (w *workers) install(task runner.RegionTaskApply) {
	checkPeerWaits(w.awaitBlockedPeer())

	// The peer must not wake up before the worker has returned, and must do so even after a panic.
	notifier, succeeded := task.Notifier, make(chan bool, 1)
	task.Notifier = succeeded
	defer func() { notifier <- len(succeeded) > 0 && <-succeeded }()

	// TinyKV can't recover from half an installation, so the power doesn't fail during one.
	w.disk.joinWrites()
	w.disk.applied = applied{settled: task.SnapMeta.Index, latest: task.SnapMeta.Index}
	w.hasInstalled = true
	w.delayed = append(w.delayed, &task)
	w.runRegionTasks()
}

// The peer runs in the main goroutine, and only a dump of all stacks says what that is doing.
var blockedPeer = regexp.MustCompile(`(?m)^goroutine 1 [^[]*\[(chan receive|select|sleep)`)

// awaitBlockedPeer returns true once the peer blocks, or false if it finishes its round instead.
func (w *workers) awaitBlockedPeer() bool {
	stacks := make([]byte, 16<<10)
	for {
		isBlocked := blockedPeer.Match(stacks[:runtime.Stack(stacks, true)])
		if atomic.LoadInt32(&w.hasPeerReturned) == 1 {
			return false
		} else if isBlocked {
			return true
		}
		runtime.Gosched()
	}
}
