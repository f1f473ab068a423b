//test:race gate
package index
