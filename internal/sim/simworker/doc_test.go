//test:tier gate
package simworker
