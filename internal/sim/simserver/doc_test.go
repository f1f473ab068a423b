//test:tier gate
package simserver
