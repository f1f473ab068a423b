//test:race gate
package cluster
