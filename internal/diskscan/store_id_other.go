//go:build !linux

package diskscan

import "errors"

func statInode(string) (inode, error) { return inode{}, errors.ErrUnsupported }
