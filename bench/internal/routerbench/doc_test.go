//test:tier gate
package main
