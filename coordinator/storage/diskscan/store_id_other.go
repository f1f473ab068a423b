//go:build !linux

package diskscan

import (
	"errors"

	"github.com/moby/sys/mountinfo"
)

func statInode(string) (inode, error) { return inode{}, errors.ErrUnsupported }

func readMounts(string) ([]*mountinfo.Info, error) { return nil, errors.ErrUnsupported }
