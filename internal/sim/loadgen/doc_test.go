//test:tier gate
package loadgen
