//test:race gate
package executor
